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
    """The chosen checkpoint is half written. A program may catch this like Trainer's own errors, and train again.

    The controller recognizes this class by its name, and does not count it toward a host's quarantine.
    """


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
    new_name = _hold_vote(path, step, named, peers)
    if new_name is None:
        return

    failure = _rename(path, os.path.join(directory.path, new_name)) if directory.is_writer else None
    # This also waits for the writers, because the first exit ends the round.
    failures = [each for each in peers.gather(failure) if each]

    directory.deletion_guard.start(path, _find_newest_complete(survey, directory.path))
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


def _hold_vote(path: str, step: int, named: Any, peers: Peers) -> str | None:
    """Return the checkpoint's new name if any rank has chosen it and none can read its state. This is a collective."""
    # The program has seeded the random module, which would therefore repeat its names.
    new_name = f"{PREFIX}{step}-{os.urandom(4).hex()}"
    own = Vote(_has_chosen(named, path), bool(read_state(path)), new_name)
    votes = [Vote(*each) for each in peers.gather(tuple(own))]

    is_chosen = any(vote.has_chosen for vote in votes)
    is_readable = any(vote.can_read_state for vote in votes)
    return votes[0].new_name if is_chosen and not is_readable else None


def _find_newest_complete(survey: Survey, directory: str) -> str | None:
    assert survey.record is not None
    steps = list_complete(survey, survey.record)
    return get_path(directory, max(steps)) if steps else None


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
