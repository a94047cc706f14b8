"""Sets aside a half-written checkpoint that the program has chosen, and would otherwise choose in every round.

The round then fails. Giving Trainer an earlier checkpoint would save a restart, but the program may already have read
files of its own from the torn one.
"""

from __future__ import annotations

import os
from typing import TYPE_CHECKING, Any, NamedTuple

from .checkpoints import get_path, read_state
from .choice import Survey, list_complete
from .record import CannotResumeError
from .releases import PROTOCOL_0_11

if TYPE_CHECKING:
    from .directory import Directory
    from .peers import Peers

PREFIX = "_incomplete-"
"""Trainer uploads no name that starts with an underscore, and programs search for the word "checkpoint"."""


class TornCheckpointError(CannotResumeError, ValueError, FileNotFoundError):
    """Trainer raises one of the last two for such a checkpoint, so a program may catch either and train again."""


class Vote(NamedTuple):
    """One rank's view of a checkpoint that may be torn."""

    has_chosen: bool
    can_read_state: bool
    new_name: str


def set_aside_if_torn(survey: Survey, named: Any, peers: Peers, directory: Directory) -> None:
    """If the program has chosen a torn checkpoint, rename it and raise TornCheckpointError on every rank.

    All ranks must call this, even without ``named``, because the program's search may find something only on some.
    """
    step = _find_candidate(survey)
    if step is None:
        return

    # The survey has rank 0's path, which may differ from this host's.
    path = get_path(directory.path, step)
    # The program has seeded the random module, which would therefore repeat its names.
    own = Vote(_has_chosen(named, path), bool(read_state(path)), f"{PREFIX}{step}-{os.urandom(4).hex()}")
    votes = [Vote(*each) for each in peers.gather(tuple(own))]
    if any(vote.can_read_state for vote in votes) or not any(vote.has_chosen for vote in votes):
        return

    new_name = votes[0].new_name
    failure = _rename(path, os.path.join(directory.path, new_name)) if directory.is_writer else None
    # This also waits for the writers, because the first exit ends the round.
    failures = [each for each in peers.gather(failure) if each]

    assert survey.record is not None
    complete = list_complete(survey, survey.record)
    directory.deletion_guard.start(path, get_path(directory.path, max(complete)) if complete else None)
    raise TornCheckpointError(_describe(get_path(survey.directory, step), new_name, failures))


def _find_candidate(survey: Survey) -> int | None:
    """Return the highest step if its recorded save may be torn, and the training can do without it."""
    record = survey.record
    if survey.protocol < PROTOCOL_0_11 or record is None:
        return None

    rank0_view = survey.views[0]
    step = max(rank0_view, default=None)
    if step is None or step not in record.saves or rank0_view[step].has_state:
        return None

    is_dispensable = record.saves[step].is_first or list_complete(survey, record)
    return step if is_dispensable else None


def _has_chosen(named: Any, highest: str) -> bool:
    if named is True:
        return True
    return bool(named) and os.path.realpath(named) == os.path.realpath(highest)


def _rename(path: str, target: str) -> str | None:
    """Rename a directory, and return the reason if that fails."""
    try:
        os.rename(path, target)
    except FileNotFoundError:
        # With save_on_each_node, another writer may share this directory.
        return None
    except OSError as error:
        return error.strerror or repr(error)
    return None


def _describe(path: str, new_name: str, failures: list[str]) -> str:
    problem = f"the program chose {path}, which is half written"
    if failures:
        return f"{problem}, and cannot be renamed ({failures[0]}). Move it out of output_dir, and run the job again"
    return (
        f"{problem}, so it has been renamed to {new_name}. A restart lets the program choose again; "
        "if none follows, run the job again, without naming that checkpoint"
    )
