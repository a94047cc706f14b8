"""Tells a failure that can end a round from the errors that it causes in other ranks."""

from __future__ import annotations

from signal import SIGABRT, SIGINT, SIGTERM

from flodl_tw.core.diagnosis.failure import FailureKind, RunFailure
from flodl_tw.core.diagnosis.signatures import Symptom, classify
from flodl_tw.core.wire.rank_errors import RankError


def has_lost_peer(error: RankError | None) -> bool:
    """Return whether the error says only that a peer disconnected or that a collective timed out."""
    symptoms = frozenset() if error is None else classify(error)
    return Symptom.LOST_PEER in symptoms and symptoms.isdisjoint((Symptom.DEVICE, Symptom.MISMATCH))


def is_consequence(failure: RunFailure) -> bool:
    """Return whether a rank failed only because it lost a peer."""
    return failure.is_from_rank and has_lost_peer(failure.raised)


def is_logged(failure: RunFailure) -> bool:
    """Return whether a rank only printed an exception, which it may have survived."""
    return failure.kind is FailureKind.RANK_ERROR and Symptom.LOGGED in failure.symptoms


def precedes_exit(failure: RunFailure) -> bool:
    """Return whether the rank's exit is about to be reported, with a code that the error does not imply."""
    return failure.kind is FailureKind.RANK_ERROR and Symptom.EXITED in failure.symptoms


def is_provisional(failure: RunFailure) -> bool:
    """Return whether any direct evidence would replace this failure as the root cause."""
    return is_consequence(failure) or is_logged(failure) or precedes_exit(failure)


def is_unexplained_abort(failure: RunFailure) -> bool:
    """Return whether a rank aborted without an error of its own, as NCCL's watchdog may make a waiting rank do."""
    is_unclear = failure.raised is None or bool(failure.symptoms & {Symptom.NO_EXCEPTION, Symptom.STUCK_WATCHDOG})
    return failure.exit_code == -SIGABRT and is_unclear


def is_stop_signal(failure: RunFailure) -> bool:
    """Return whether a rank died of a signal with which schedulers stop whole hosts."""
    return failure.kind is FailureKind.RANK_EXIT and failure.exit_code in (-SIGTERM, -SIGINT, 128 + SIGTERM)


def choose_cause(first: RunFailure, other: RunFailure) -> RunFailure:
    """Return the likelier root cause. ``other`` can replace ``first`` only in these cases:

    1. ``first`` died of a stop signal, and ``other`` is a preemption.
    2. ``first`` only logged an exception, and ``other`` is direct evidence from a host.
    3. ``first`` only lost a peer, and ``other`` names a host and is not itself the loss of a peer.
    """
    if precedes_exit(other):
        return first

    if other.kind is FailureKind.PREEMPTED and is_stop_signal(first):
        # The signal reached the rank before its agent.
        return other

    if is_logged(first) and not is_provisional(other) and other.host is not None:
        return other

    if not is_consequence(first) or is_consequence(other) or other.host is None:
        return first
    if is_logged(other) and Symptom.TIMEOUT in first.symptoms:
        # The wait began long before that exception was logged.
        return first
    return other.with_notes(f"as a consequence, rank {first.rank} lost contact with its peers")


def find_culprit(failure: RunFailure) -> str | None:
    """Return the host that caused the failure, for quarantine, or None if that is unclear."""
    if failure.kind is FailureKind.HOST_FAULT:
        return failure.host
    # torchrun requests a restart on healthy hosts too.
    if failure.kind in (FailureKind.TORCHRUN, FailureKind.PREEMPTED, FailureKind.LEASE_EXPIRED):
        return None
    is_unclear = is_consequence(failure) or is_unexplained_abort(failure) or Symptom.NETWORK in failure.symptoms
    return None if is_unclear or not failure.is_certain else failure.host
