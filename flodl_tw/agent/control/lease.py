"""The lease that limits how long ranks may run without contact with the controller (``--resume-timeout``)."""

from __future__ import annotations

from collections.abc import Callable

from twisted.internet.interfaces import IReactorTime

from flodl_tw.agent.workers.spawn import Guardian
from flodl_tw.util.timers import PendingCall, after


class RankLease:
    """Permission to run ranks until ``secs`` after the last acknowledged heartbeat was sent.

    The guardian (watchdog) process also enforces the deadline. An expired lease stays expired until it is released.
    """

    def __init__(self, clock: IReactorTime, guardian: Guardian, on_expiry: Callable[[], None]) -> None:
        self.secs = 0
        self.is_held = False
        self.has_expired = False
        self._clock = clock
        self._guardian = guardian
        self._on_expiry = on_expiry
        self._renewed_at = guardian.now()
        self._timer: PendingCall | None = None

    @property
    def secs_left(self) -> float:
        return self._renewed_at + self.secs - self._guardian.now()

    def timestamp(self) -> int:
        """Return the current time in milliseconds, to send in a heartbeat."""
        return int(self._guardian.now() * 1000)

    def renew(self, timestamp: int) -> None:
        self.check()
        self._renewed_at = max(self._renewed_at, min(timestamp / 1000, self._guardian.now()))
        if self.is_held and not self.has_expired:
            self.acquire()

    def acquire(self) -> None:
        self.is_held = True
        self._guardian.set_lease(self._renewed_at + self.secs)
        self._cancel_timer()
        self._timer = after(self._clock, max(0, self.secs_left), self._expire)

    def release(self) -> None:
        if self.is_held:
            self.is_held = False
            self.has_expired = False
            self._cancel_timer()
            self._guardian.set_lease(None)

    def check(self) -> None:
        """Expire the lease if it is overdue. The reactor's timer can be late after SIGSTOP or a system suspend."""
        if self.is_held and not self.has_expired and self.secs_left <= 0:
            self._expire()

    def _expire(self) -> None:
        self.has_expired = True
        self._cancel_timer()
        self._guardian.set_lease(self._renewed_at + self.secs, has_signalled=True)
        self._on_expiry()

    def _cancel_timer(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
