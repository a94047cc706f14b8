"""Recognizes the checkpoints from which Trainer would not continue as an undisturbed run does.

Each function returns the problem and its remedy, or None. Call them once Trainer has loaded the checkpoint, whose
TrainerState is ``saved``. A remedy must also hold at the next restart.
"""

from __future__ import annotations

from typing import Any

from .positions import find_data_step, get_global_batch_size, get_loader, is_stream
from .stamps import Stamp
from .unsaved import UnsavedWeights

BATCH_REMEDY = (
    "Keep the number of ranks, or derive gradient_accumulation_steps from WORLD_SIZE. "
    "To accept this change, start a new job. To accept any, use flodl-tw launch --nnodes MIN:MAX, "
    "or flodl-tw batch --min-nodes N"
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
        batches = len(get_loader(trainer))
        step = find_data_step(saved, batches, trainer.args.gradient_accumulation_steps)
        if abs(step - saved.global_step) < MAX_DRIFT_STEPS:
            return None
    return f"the global batch size was {stamp.global_batch_size}, and is now {size}, so rows may be repeated or omitted"


def describe_later_pass(trainer: Any, saved: Any, stamp: Stamp | None) -> str | None:
    args = trainer.args
    if not is_stream(saved) or (saved.epoch or 0) <= 1 or args.ignore_data_skip:
        return None

    # From transformers 5.25 on, a subclass can override this method to seek by itself.
    seek = getattr(trainer, "get_resumed_dataloader", None)
    if seek is not None and getattr(seek, "__module__", None) != "transformers.trainer":
        return None

    # At the end of a pass, the first row is the right one.
    ends_pass = args.save_strategy == "epoch" if stamp is None else stamp.ends_pass
    if ends_pass:
        return None
    return (
        "it is from a later pass over a dataset without a length, which Trainer would begin again at its first row. "
        "To begin there at every resume, set ignore_data_skip"
    )


def describe_unsaved(args: Any, unsaved: UnsavedWeights, saved: Any, stamp: Stamp | None) -> str | None:
    if saved.global_step < unsaved.first_step:
        return None

    if stamp is None or stamp.unsaved_checksum is None or not unsaved.parameters:
        is_lost = unsaved.is_known_to_change
    else:
        # The program may have restored those weights itself. Other ranks may have their own, so only rank 0 can tell.
        is_lost = args.process_index == 0 and unsaved.compute_checksum() != stamp.unsaved_checksum
    return f"{unsaved.problem}. To have a job that can resume, {unsaved.remedy}" if is_lost else None
