"""Computes where a checkpoint stands in its training and in its data.

``saved`` is the TrainerState as the checkpoint has it. Trainer derives its place in the data from ``global_step``
alone, whereas ``epoch`` records the true one.
"""

from __future__ import annotations

import math
import sys
from typing import Any

from .checkpoints import EPOCH_TOLERANCE, has_stopped_early, list_callback_states
from .versions import is_trainer_before

COUNTS_SHORT_STEP_SINCE = (4, 52)
"""Earlier versions of Trainer take an epoch's short last step, but omit it from the length of an epoch."""
COUNTS_ALL_STEPS_SINCE = (4, 57)
"""Earlier versions omit that step from a resumed epoch, which misleads the next resume."""


def get_global_batch_size(trainer: Any) -> int:
    args = trainer.args
    accumulated = trainer._train_batch_size * args.gradient_accumulation_steps
    if getattr(trainer.accelerator, "split_batches", False):
        return int(accumulated)
    if hasattr(trainer, "get_total_train_batch_size"):
        # This counts the ranks that share a batch, as with tensor parallelism, only once.
        return int(trainer.get_total_train_batch_size(args))
    return int(accumulated * args.world_size)


def get_loader(trainer: Any) -> Any:
    """Return the DataLoader of the training that is under way, or None before it begins."""
    # Version 4.49 gives it to the state instead of the handler.
    return getattr(trainer.state, "train_dataloader", trainer.callback_handler.train_dataloader)


def is_stream(state: Any) -> bool:
    """Return whether the DataLoader has no length."""
    return bool(state.num_train_epochs == sys.maxsize)


def find_data_step(saved: Any, batches: int, accumulation: int) -> float:
    """Return the ``global_step`` from which Trainer would find its place in an epoch of this many batches."""
    rounding = math.floor if is_trainer_before(COUNTS_SHORT_STEP_SINCE) else math.ceil
    epoch, fraction = divmod(saved.epoch or 0, 1)
    return float(epoch * max(rounding(batches / accumulation), 1) + fraction * batches / accumulation)


def can_miscount() -> bool:
    return is_trainer_before(COUNTS_ALL_STEPS_SINCE)


def choose_data_step(trainer: Any, loader: Any, saved: Any) -> int:
    """Return the step that leads Trainer to the saved place. It differs from the true one only after a miscount."""
    has_own_loop = getattr(trainer._inner_training_loop, "__module__", None) != "transformers.trainer"
    if not can_miscount() or has_own_loop or not hasattr(loader, "__len__"):
        return int(saved.global_step)

    batches = len(loader)
    accumulation = trainer.args.gradient_accumulation_steps
    step = int(find_data_step(saved, batches, accumulation) + EPOCH_TOLERANCE * batches)
    # Trainer loses at most one step in each epoch. A larger difference is due to another global batch size.
    is_miscounted = abs(step - saved.global_step) <= (saved.epoch or 0)
    return step if batches % accumulation and is_miscounted else int(saved.global_step)


def is_extended(args: Any, saved: Any) -> bool:
    """Return whether the program now asks for a longer training than the one that wrote the checkpoint."""
    if args.max_steps > 0:
        return bool(args.max_steps > saved.max_steps)
    return bool(math.ceil(args.num_train_epochs) > saved.num_train_epochs)


def has_all_steps(trainer: Any, saved: Any, *, is_same_training: bool) -> bool:
    """Return whether the checkpoint has all the steps that the program asks for."""
    max_steps = trainer.state.max_steps
    if trainer.args.max_steps > 0 or max_steps == saved.max_steps or not is_same_training:
        return bool(saved.global_step >= max_steps)
    # With another global batch size, the steps are not comparable.
    return bool((saved.epoch or 0) >= trainer.args.num_train_epochs - EPOCH_TOLERANCE)


def was_stopping(saved: Any) -> bool:
    """Return whether a callback had ended the training when it saved."""
    control = dict(list_callback_states(saved.stateful_callbacks)).get("TrainerControl", {})
    return bool(control.get("should_training_stop"))


def has_ended_by_itself(trainer: Any) -> bool:
    """Return whether its length or early stopping has ended a training. An old Trainer's epochs can end too soon."""
    if trainer.state.global_step >= trainer.state.max_steps or not trainer.control.should_training_stop:
        return True
    return any(has_stopped_early(getattr(each, "__dict__", {})) for each in trainer.callback_handler.callbacks)
