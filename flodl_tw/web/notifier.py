"""Batched event notifications, so that many simultaneous joins cause one update."""

from __future__ import annotations

from typing import Final

from twisted.internet.defer import Deferred
from twisted.internet.interfaces import IReactorTime

from flodl_tw.core.run.events import Event
from flodl_tw.logs.journal import Journal
from flodl_tw.util.one_shot import OneShot
from flodl_tw.util.timers import PendingCall, after

BATCH_SECS: Final = 0.25


class EventNotifier:
    """Wakes waiters after new controller events. It subscribes to the events only on demand."""

    def __init__(self, clock: IReactorTime, journal: Journal) -> None:
        self.journal = journal
        self._clock = clock
        self._next: OneShot[None] | None = None
        self._timer: PendingCall | None = None
        self.is_closed = False

    def wait(self) -> Deferred[None]:
        """Fire ``BATCH_SECS`` after the next event."""
        if self._next is None:
            self._next = OneShot()
            self._unsubscribe = self.journal.listen(self._on_event)
        return self._next.wait()

    def close(self) -> None:
        """Wake all waiters now and send no further notifications."""
        self.is_closed = True
        if self._timer is not None:
            self._timer.cancel()
        if self._next is not None:
            self._notify()

    def _on_event(self, event: Event) -> None:
        if self._timer is None and not self.is_closed:
            self._timer = after(self._clock, BATCH_SECS, self._notify)

    def _notify(self) -> None:
        self._unsubscribe()
        waiters, self._next = self._next, None
        self._timer = None
        assert waiters is not None
        waiters.fire(None)
