"""Event loop lag measurement."""

from __future__ import annotations

from typing import Final

from twisted.internet.interfaces import IReactorTime
from twisted.internet.task import LoopingCall

INTERVAL_SECS: Final = 1.0


class LoopLag:
    """Sums the delays of a one-second timer, from construction until ``stop``."""

    def __init__(self, clock: IReactorTime) -> None:
        self.samples = 0
        self.total_lag_secs = 0.0
        self._clock = clock
        self._due = clock.seconds() + INTERVAL_SECS
        self._timer = LoopingCall.withCount(self._sample)
        self._timer.clock = clock
        self._timer.start(INTERVAL_SECS, now=False)

    def stop(self) -> None:
        if self._timer.running:
            self._timer.stop()

    def _sample(self, count: int) -> None:
        """Record the delay. ``count`` is the number of intervals since the last call."""
        self.samples += 1
        self.total_lag_secs += max(0.0, self._clock.seconds() - self._due)
        self._due += count * INTERVAL_SECS
