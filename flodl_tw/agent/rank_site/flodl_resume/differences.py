"""Refuses a job's own checkpoint if Trainer would not continue from it as an undisturbed run does.

``saved`` is the checkpoint's TrainerState. A remedy must also hold at the next restart.
"""

from __future__ import annotations

import os
from typing import Any, NoReturn

from .console import interject
from .positions import find_data_step, get_global_batch_size, get_loader, is_stream
from .record import FatalCannotResumeError, format_override
from .stamps import Stamp, Stamper
from .unsaved import UnsavedWeights

BATCH_REMEDY = (
    "Keep the number of ranks, or derive gradient_accumulation_steps from WORLD_SIZE. "
    "To accept this change, start a new job. To accept any, use flodl-tw launch --nnodes MIN:MAX, "
    "or flodl-tw batch --min-nodes N"
)
REPEATED_ROWS = (
    "the dataset has no length and is past its first pass, so Trainer would begin the current pass again. "
    "To accept that at every resume, set ignore_data_skip"
)
OTHER_STEP = "a callback has changed global_step. Keep it when resuming, or choose the checkpoint in the program"
MAX_DRIFT_STEPS = 0.5
"""Another division of the same global batch among the ranks can round an epoch's length differently."""


def check(stamper: Stamper, path: str, saved: Any, stamp: Stamp | None, is_at_end: bool, is_chosen: bool) -> None:
    """Raise FatalCannotResumeError, once the program's callbacks have had their chance to load a state of their own."""
    trainer = stamper.trainer
    unsaved = stamper.unsaved
    if unsaved and (unsaved.is_part_of_model or not is_at_end) and _is_lost(trainer.args, unsaved, saved, stamp):
        override = f". To use this checkpoint after that change, {format_override(os.path.dirname(path))}"
        refuse(path, f"{unsaved.problem}. To have a job that can resume, {unsaved.remedy}{override * is_chosen}")
    if is_at_end:
        return

    # The option compares the batch with its record, and the user may have overridden that refusal.
    if stamp is not None and not is_chosen and _has_other_batch(trainer, saved, stamp):
        sizes = f"was {stamp.global_batch_size}, and is now {get_global_batch_size(trainer)}"
        problem = f"the global batch size {sizes}, so rows may be repeated or omitted"
        if not stamper.call.job.is_elastic:
            refuse(path, f"{problem}. {BATCH_REMEDY}")
        interject(trainer.args, f"warning: {problem}")

    if _repeats_pass(trainer, saved, stamp):
        refuse(path, REPEATED_ROWS)


def refuse(path: str, problem: str) -> NoReturn:
    raise FatalCannotResumeError(f"cannot resume from {path}: {problem}")


def _is_lost(args: Any, unsaved: UnsavedWeights, saved: Any, stamp: Stamp | None) -> bool:
    if saved.global_step < unsaved.first_step:
        return False
    if stamp is None or stamp.unsaved_checksum is None or not unsaved.parameters:
        return unsaved.is_known_to_change
    # The program may have restored those weights itself. Other ranks may have their own, so only rank 0 can tell.
    return bool(args.process_index == 0 and unsaved.compute_checksum() != stamp.unsaved_checksum)


def _has_other_batch(trainer: Any, saved: Any, stamp: Stamp) -> bool:
    if get_global_batch_size(trainer) == stamp.global_batch_size:
        return False
    if is_stream(saved):
        return True
    # The program's own DataLoader may keep its global batch, whatever TrainingArguments says.
    step = find_data_step(saved, len(get_loader(trainer)), trainer.args.gradient_accumulation_steps)
    return bool(abs(step - saved.global_step) >= MAX_DRIFT_STEPS)


def _repeats_pass(trainer: Any, saved: Any, stamp: Stamp | None) -> bool:
    if not is_stream(saved) or (saved.epoch or 0) <= 1 or trainer.args.ignore_data_skip:
        return False

    # From transformers 5.25 on, a subclass can override this method to seek by itself.
    seek = getattr(trainer, "get_resumed_dataloader", None)
    if seek is not None and getattr(seek, "__module__", None) != "transformers.trainer":
        return False

    # After a whole pass, the next one begins at the first row anyway.
    ends_pass = trainer.args.save_strategy == "epoch" if stamp is None else stamp.ends_pass
    return not ends_pass
