"""The time for which a host whose ranks have failed waits for the controller to restart or end the job."""

from __future__ import annotations

from collections.abc import Collection
from typing import Final

from flodl_tw.agent.control.contact import ContactWatcher
from flodl_tw.core.diagnosis.root_cause import has_lost_peer
from flodl_tw.core.outage import compute_max_wait
from flodl_tw.core.wire.rank_errors import RankError

MIN_DECISION_SECS: Final = 60.0
RANKS_PER_EXTRA_SEC: Final = 250
"""The controller may read every rank's error and exit before it decides. It reads several times as many per second."""


def compute_decision_timeout(world_size: int) -> float:
    """Return the seconds to wait, counted from the exit of the host's last rank."""
    return MIN_DECISION_SECS + world_size // RANKS_PER_EXTRA_SEC


def compute_outage_allowance(
    contact: ContactWatcher, errors: Collection[RankError], *, has_peers: bool, has_restarts: bool
) -> int:
    """Return the seconds to wait after that, because this host or another one may be cut off from the controller."""
    if not contact.timeout_secs or not (has_peers or contact.is_cut_off):
        return 0
    has_only_lost_peers = bool(errors) and all(map(has_lost_peer, errors))
    if contact.is_cut_off and has_only_lost_peers and not (has_restarts or contact.pause_secs):
        # The job cannot restart, and this host has no cause to report.
        return 0
    return compute_max_wait(contact.timeout_secs)
