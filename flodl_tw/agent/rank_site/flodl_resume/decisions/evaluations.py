"""Finds the evaluation that a resume would omit, or that a stop has added.

``saved`` is the TrainerState as the checkpoint has it.
"""

from __future__ import annotations

import math
from typing import Any

from ..console import interject
from ..stamps import Stamp, Stamper


def _is_omitted(args: Any, saved: Any, stamp: Stamp | None) -> bool:
    """Return whether the save preceded its epoch's evaluation, whose metric steers the training."""
    epoch = saved.epoch or 0
    first_epoch = max(math.ceil(args.eval_delay or 0), 1)
    is_due = args.eval_strategy == "epoch" and epoch % 1 == 0 and epoch >= first_epoch
    if not is_due or args.metric_for_best_model is None:
        return False
    if _is_evaluated(saved) or (stamp is not None and stamp.follows_epoch_end):
        return False

    # If an earlier epoch had none, a callback decides which epochs get one.
    evaluated = {math.ceil(entry.get("epoch") or 0) for entry in _list_evaluations(saved)}
    return evaluated.issuperset(range(first_epoch, int(epoch)))


def count_extra(args: Any, saved: Any, stamp: Stamp | None) -> int:
    """Return 1 if the checkpoint of a callback's stop follows an evaluation that was not due, and otherwise 0."""
    if args.eval_strategy == "steps":
        is_due = not saved.eval_steps or saved.global_step % saved.eval_steps == 0
    else:
        # Trainer ends the epoch after a stop, and so evaluates.
        is_due = stamp is None or stamp.ends_pass
    return int(_is_evaluated(saved) and not is_due)


def make_omitted(stamper: Stamper, path: str, saved: Any, stamp: Stamp | None) -> bool:
    """Evaluate as Trainer does at the end of an epoch, if it would omit that. Return whether this ends the training.

    The program's ``on_epoch_end`` is not called, because it may need values from the epoch's steps.
    """
    trainer = stamper.trainer
    if not _is_omitted(trainer.args, saved, stamp):
        return False

    interject(trainer.args, f"evaluating step {trainer.state.global_step}, which ended an epoch and Trainer would omit")
    # The evaluation draws random numbers, so Trainer must not load their state again after it.
    trainer._load_rng_state(path)
    stamper.patches.wrap(trainer, "_load_rng_state", lambda *args, **kwargs: None)

    metrics = trainer._evaluate(None, stamper.call.ignored_keys)
    if hasattr(trainer, "_determine_best_metric"):
        trainer._determine_best_metric(metrics=metrics, trial=None)
    return bool(trainer.control.should_training_stop)


def _is_evaluated(saved: Any) -> bool:
    return any(entry.get("step") == saved.global_step for entry in _list_evaluations(saved))


def _list_evaluations(saved: Any) -> list[dict[str, Any]]:
    return [entry for entry in saved.log_history if any(name.startswith("eval_") for name in entry)]
