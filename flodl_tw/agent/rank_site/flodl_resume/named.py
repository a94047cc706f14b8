"""Decides which checkpoint to load if the program passes ``resume_from_checkpoint``.

The program gets the one that it names, even if that rewinds the job, because it may read files of its own from that
path. The exception is a checkpoint in ``output_dir`` that this job has loaded before, and that Trainer has since
deleted. Every further round would fail, so the job continues from the latest checkpoint that it has written. A new
launch, as by Kubernetes, is another job and fails. So does a tool that reads the path itself, as ms-swift does.
"""

from __future__ import annotations

import os
from dataclasses import replace
from typing import Any

from .checkpoints import get_path, list_steps, read_state_time
from .choice import Survey, list_complete
from .job import Job
from .record import Origin, Record
from .settings import GLOBAL_BATCH, describe_changes, omit

PARTIAL_LOADS = ("ignore_data_skip", "resume_only_model", "jagged_restart_steps")
"""The settings with which another checkpoint would change the result.

With the first two, every load resets the data or the optimizer. The third marks axolotl's ReLoRA, which reads its base
weights from the named checkpoint by itself.
"""


def follow_program(survey: Survey) -> tuple[int, Record]:
    """Return the step to resume from, or 0 for the program's checkpoint, and the new record."""
    old = survey.record or Record({})
    origin = survey.origin
    record = Record(survey.settings, is_reused=old.is_reused, origin=origin)
    if describe_changes(old.settings, survey.settings):
        return 0, record
    if _is_same_job(old.origin, origin):
        record.saves = old.saves
        if origin is not None and _is_deleted(survey, origin.path):
            return _find_latest(survey, record), record
        return 0, record
    # The program passes True, or otherwise continues this directory's own training.
    if origin is None or os.path.dirname(origin.path) == survey.directory:
        record.saves = {step: replace(save, precedes_origin=True) for step, save in old.saves.items()}
    return 0, record


def _is_same_job(old: Origin | None, new: Origin | None) -> bool:
    """Return whether a job names the same checkpoint again, after a restart or a requeue."""
    if old is None or new is None or old.path != new.path:
        return False
    return Job(new.job, new.round, new.slurm_job, new.requeues).follows(old)


def _is_deleted(survey: Survey, path: str) -> bool:
    """Return whether ``path`` is a numbered checkpoint in ``output_dir``, and no rank sees its files."""
    number = path.rpartition("-")[2]
    if not number.isdecimal() or path != get_path(survey.directory, int(number)):
        return False
    step = int(number)
    return not any(step in view and view[step].has_content for view in survey.views)


def _find_latest(survey: Survey, record: Record) -> int:
    """Return the step of the latest checkpoint that the job has written and can continue from, or 0."""
    if record.is_reused or any(survey.settings.get(name) for name in PARTIAL_LOADS):
        return 0
    written = {step for step, save in record.saves.items() if not save.precedes_origin}
    complete = written.intersection(list_complete(survey, record))
    return max((step for step in complete if not survey.views[0][step].is_final), default=0)


def describe_changed_training(survey: Survey, *, is_restart: bool) -> str | None:
    """Return a warning about the changes for which a program that names no checkpoint would be refused."""
    if survey.record is None:
        return None
    # The job's first round has reported another global batch size, and ``differences`` reports a later change.
    changes = describe_changes(survey.record.settings, omit(survey.settings, [GLOBAL_BATCH] if is_restart else []))
    if not changes:
        return None
    return (
        f"this training differs from the last one in {survey.directory}: {changes}. "
        "Trainer restores the saved optimizer, so a new learning rate may have no effect. "
        "Unless the change is intended, undo it, or start over in a new output_dir"
    )


def describe_rewind(directory: str, state: dict[str, Any]) -> str | None:
    """Return a warning if the directory has checkpoints after the one with this state of Trainer."""
    step = state.get("global_step")
    saved = [each for each in list_steps(directory) if read_state_time(directory, each) is not None]
    if not isinstance(step, int) or step >= max(saved, default=0):
        return None
    return (
        f"training rewinds to step {step}, so later checkpoints in {directory}, up to checkpoint-{max(saved)}, "
        "may be deleted or overwritten; to keep them, remove resume_from_checkpoint, or use another output_dir"
    )


def describe_undone_rewind(record: Record, step: int) -> str | None:
    """Return a warning if a rewind has abandoned the checkpoint at this step. The rewind may have been a mistake."""
    newer = [each for each, save in record.saves.items() if each < step and not save.precedes_origin]
    if not newer or not record.saves[step].precedes_origin:
        return None
    return (
        f"checkpoint-{step} has the highest step, but checkpoint-{max(newer)} was written later, after a rewind; "
        "to continue from that one, move the higher ones away"
    )
