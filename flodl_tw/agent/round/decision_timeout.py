"""The time for which a host whose ranks have failed waits for the controller to restart or end the job."""

from __future__ import annotations

from typing import Final

MIN_DECISION_SECS: Final = 60.0
RANKS_PER_EXTRA_SEC: Final = 250
"""The controller may read every rank's error and exit before it decides. It reads several times as many per second."""


def compute_decision_timeout(world_size: int) -> float:
    """Return the seconds to wait, counted from the exit of the host's last rank."""
    return MIN_DECISION_SECS + world_size // RANKS_PER_EXTRA_SEC
