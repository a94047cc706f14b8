"""The remedy for a program that has chosen a half-written checkpoint.

Only the user may apply it. The program may read files of its own from that directory, or handle Trainer's error by
deleting its newest checkpoint, so renaming or hiding the directory could lose a complete save.

Rank 0 examines only its own disk, and a script that fails on its own files before ``train`` gets no warning. After the
command, some scripts refuse an ``output_dir`` that has files but no checkpoint, and need a new one.
"""

from __future__ import annotations

import itertools
import os
import shlex
import zipfile

from .checkpoints import RNG_PREFIX, get_path, read_state, read_state_time
from .choice import Survey


def describe_torn(survey: Survey, chosen: str) -> str | None:
    """Return a warning that ends with a command, if the program's choice is a torn checkpoint in ``output_dir``."""
    chosen = os.path.realpath(chosen)
    steps = (step for step in survey.views[0] if os.path.realpath(get_path(survey.directory, step)) == chosen)
    return next((_describe_remedy(survey, step) for step in steps if _is_torn(survey, step)), None)


def _describe_remedy(survey: Survey, step: int) -> str:
    problem = f"the program chose checkpoint-{step}, which is half written"
    command = shlex.join(["mv", get_path(survey.directory, step), _find_free_path(survey.directory, step)])

    others = survey.views[0].keys() - {step}
    if any(not _is_torn(survey, each) for each in others):
        return f"{problem}. If the job fails, start it again after you run: {command}"
    return (
        f'{problem}, and no other is left. If the job fails, see "A half-written checkpoint" in the manual. '
        f"To start over at step 0, run: {command}"
    )


def _is_torn(survey: Survey, step: int) -> bool:
    """Return whether a save was cut short. A checkpoint may lack its optimizer or RNG states on purpose."""
    lacks_state = not read_state(get_path(survey.directory, step))
    return lacks_state or _has_stale_state(survey, step) or _has_truncated_rng_state(survey, step)


def _has_stale_state(survey: Survey, step: int) -> bool:
    """Return whether Trainer's state is left from an earlier checkpoint that the save was overwriting."""
    save = None if survey.record is None else survey.record.saves.get(step)
    return save is not None and save.replaces == read_state_time(survey.directory, step)


def _has_truncated_rng_state(survey: Survey, step: int) -> bool:
    """Return whether a rank died while it wrote its file. Rank 0 finishes the checkpoint without waiting for those."""
    path = get_path(survey.directory, step)
    unfinished = (rank for rank, view in enumerate(survey.views) if step in view and not view[step].has_own_part)
    files = (os.path.join(path, f"{RNG_PREFIX}_{rank}.pth") for rank in unfinished)
    return any(os.path.exists(file) and not zipfile.is_zipfile(file) for file in files)


def _find_free_path(directory: str, step: int) -> str:
    # Scripts search for the word "checkpoint". Trainer does not upload a name that starts with an underscore.
    first = os.path.join(directory, f"_incomplete-{step}")
    paths = (first if number == 1 else f"{first}-{number}" for number in itertools.count(1))
    return next(path for path in paths if not os.path.lexists(path))
