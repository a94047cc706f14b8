"""Separates the failure that ended a round from the errors that it caused in other ranks."""

from __future__ import annotations

import re
from signal import SIGABRT, SIGINT, SIGTERM
from typing import Final

from flodl_tw.core.run.failure import FailureKind, RunFailure

_PEER_ERROR: Final = re.compile(
    r"gloo.*(Connection (closed|reset|refused)|Broken pipe|(Read|Write) error|Timed out|timeout|Socket closed)"
    r"|Connection closed by peer|Timed out waiting [0-9]+ms|Application timeout caused pair closure"
    r"|ncclRemoteError|remote process exited|NCCL communicator was aborted|collective operation timeout"
    r"|DistNetworkError|DistStoreError|monitoredBarrier|ProcessGroupNCCL.*(timeout|timed out)",
    re.IGNORECASE,
)


def is_consequence(failure: RunFailure) -> bool:
    """Return whether a rank only reported that a peer disconnected or that a collective timed out."""
    is_rank = failure.kind in (FailureKind.RANK_EXIT, FailureKind.RANK_ERROR)
    return is_rank and _PEER_ERROR.search(failure.error or "") is not None


def is_stop_signal(failure: RunFailure) -> bool:
    """Return whether a rank died of a signal with which schedulers stop whole hosts."""
    return failure.kind is FailureKind.RANK_EXIT and failure.exit_code in (-SIGTERM, -SIGINT, 128 + SIGTERM)


def choose_cause(first: RunFailure, other: RunFailure) -> RunFailure:
    """Return the likelier root cause: ``first``, unless it only reports a lost peer and ``other`` does not."""
    if other.kind is FailureKind.PREEMPTED and is_stop_signal(first):
        # The signal reached the rank before its agent.
        return other
    if not is_consequence(first) or is_consequence(other) or other.host is None:
        return first
    return other.with_notes(f"as a consequence, rank {first.rank} lost contact with its peers")


def find_culprit(failure: RunFailure) -> str | None:
    """Return the host that caused the failure, for quarantine, or None if that is unclear."""
    # NCCL's watchdog aborts the ranks that wait, and torchrun requests a restart on healthy hosts too.
    is_unclear = failure.exit_code == -SIGABRT or failure.kind is FailureKind.TORCHRUN or is_consequence(failure)
    return None if is_unclear or failure.kind in (FailureKind.PREEMPTED, FailureKind.LEASE_EXPIRED) else failure.host
