"""Decides whether to give up on an unreachable host.

An outage and a power failure look the same, so the controller gives up early only if that helps the job. The first
case that applies decides:

1. Collectives continue on the other hosts: wait for ``--outage-timeout``.
2. The controller itself may be cut off: the same.
3. The job can continue without the host, or it has failed for good: give up early.
4. Otherwise, wait for ``--outage-timeout``.

The first two cases last until the early limit has passed since the last collective, or since the controller was last
isolated. The second also lasts until an attempt to reach the host has failed after that isolation.

The caller, ``OutagePolicy``, handles a host that has left. It passes a ``JobStatus`` in which the controller was never
isolated, and the job can do without the host.

The ranks' own connections back off in the same way. After an outage of less than two minutes, they continue within
twice its length, so a ``--hang-timeout`` above that is enough.
"""

from __future__ import annotations

from dataclasses import dataclass
from math import inf
from typing import Final

from flodl_tw.core.outage import CONTACT_GAP_SECS, Outage

PAUSE_SHARE: Final = 0.8
"""An agent pauses its ranks after this share of the early limit, so that they stop before the controller gives up."""
RETRANSMISSION_SHARE: Final = 0.12
"""The early limit grows by this share if keepalive probes are not sent. It then covers a retransmission after 26 s."""
REPORT_DELAY_SECS: Final = 2
"""A host reports a collective within this time."""


@dataclass(frozen=True, slots=True)
class JobStatus:
    """The facts about a job that decide how long it waits for a host. All times are on a monotonic clock."""

    can_do_without: bool
    """Whether giving up would let the job continue with other hosts, or let a failed job end."""
    has_failed: bool = False
    progressed_at: float = -inf
    """When a host last reported a collective."""
    isolated_at: float = -inf
    """The last time at which the controller itself may have been cut off."""
    started_at: float = -inf
    """When the current round's assignments were sent. One that is lost stops the keepalive probes to its host."""


def is_isolated(world_hosts: int, reached_hosts: int, *, reaches_own_host: bool) -> bool:
    """Return whether the controller itself may be cut off, given how many of a world's hosts it reaches."""
    if reached_hosts == 0:
        return world_hosts > 1
    return reached_hosts == 1 and reaches_own_host and world_hosts > 2


def has_trained_through(outage: Outage, progressed_at: float) -> bool:
    """Return whether collectives have continued during the outage, as they do if only the control network is down."""
    return progressed_at > outage.began_at + CONTACT_GAP_SECS + REPORT_DELAY_SECS


def should_give_up(outage: Outage, job: JobStatus, now: float, *, timeout_secs: float, early_secs: float) -> bool:
    """Return whether to give up on a host. ``timeout_secs`` is ``--outage-timeout``."""
    if outage.has_outlasted(timeout_secs):
        return True
    has_recent_collective = now < job.progressed_at + early_secs
    if has_recent_collective:
        return False
    is_recently_isolated = now < job.isolated_at + early_secs
    # Once the controller's own outage has ended, its connections return one by one.
    has_failed_since_isolation = outage.failed_at > job.isolated_at
    if is_recently_isolated or not has_failed_since_isolation:
        return False
    return job.can_do_without and now >= _compute_early_deadline(outage, job, early_secs)


def _compute_early_deadline(outage: Outage, job: JobStatus, early_secs: float) -> float:
    is_slow_to_return = outage.is_backing_off and not job.has_failed
    contact_at = outage.heard_at
    if is_slow_to_return:
        contact_at = max(contact_at, job.started_at) + early_secs * RETRANSMISSION_SHARE
    return contact_at + early_secs


def compute_pause_secs(early_secs: int) -> int:
    """Return the time without contact or a collective after which a host that can be replaced pauses its ranks."""
    return max(1, int(early_secs * PAUSE_SHARE))
