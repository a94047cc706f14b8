"""Recognizes the checkpoints from which Trainer would not continue as an undisturbed run does.

Each function returns the problem and its remedy, or None. Call them once Trainer has loaded the checkpoint, whose
TrainerState is ``saved``. A remedy must also hold at the next restart.
"""

from __future__ import annotations

from typing import Any

from .positions import find_true_step, get_global_batch_size, is_stream
from .stamps import Stamp
from .unsaved import Unsaved

BATCH_REMEDY = (
    "Keep the number of ranks, or derive gradient_accumulation_steps from WORLD_SIZE. "
    "To accept the difference, use flodl-tw launch --nnodes MIN:MAX, or flodl-tw batch --min-nodes N"
)
MAX_DRIFT_STEPS = 0.5
"""Another division of the same global batch among the ranks can round an epoch's length differently."""


def describe_batch_change(trainer: Any, saved: Any, stamp: Stamp) -> str | None:
    """Return only the problem, because an elastic job needs no remedy."""
    size = get_global_batch_size(trainer)
    if size == stamp.global_batch_size:
        return None

    if not is_stream(saved):
        # The program's own DataLoader may keep its global batch, whatever TrainingArguments says.
        batches = len(trainer.callback_handler.train_dataloader)
        step = find_true_step(saved, batches, trainer.args.gradient_accumulation_steps)
        if abs(step - saved.global_step) < MAX_DRIFT_STEPS:
            return None
    return f"the global batch size was {stamp.global_batch_size}, and is now {size}, so rows may be repeated or omitted"


def describe_later_pass(args: Any, saved: Any, stamp: Stamp | None) -> str | None:
    if not is_stream(saved) or (saved.epoch or 0) <= 1 or args.ignore_data_skip:
        return None

    # At the end of a pass, the first row is the right one.
    ends_pass = args.save_strategy == "epoch" if stamp is None else stamp.ends_pass
    if ends_pass:
        return None
    return (
        "it is from a later pass over a dataset without a length, which Trainer would begin again at its first row. "
        "To accept that, set ignore_data_skip"
    )


def describe_unsaved(unsaved: Unsaved, saved: Any, stamp: Stamp | None) -> str | None:
    if saved.global_step < unsaved.first_step:
        return None

    checksum = unsaved.compute_checksum()
    if stamp is not None and checksum is not None and checksum == stamp.unsaved_checksum:
        # The program has restored those weights itself.
        return None
    return f"{unsaved.problem}. To have a job that can resume, {unsaved.remedy}"
