"""Timer helpers. Exceptions in their callbacks are logged and do not propagate."""

from __future__ import annotations

import time
from collections import OrderedDict
from collections.abc import Callable, Hashable
from typing import Generic, ParamSpec, TypeAlias, TypeVar

from twisted.internet import defer
from twisted.internet.defer import CancelledError, Deferred
from twisted.internet.interfaces import IDelayedCall, IReactorTime, ITCPTransport
from twisted.internet.task import LoopingCall, deferLater
from twisted.logger import Logger
from twisted.python.failure import Failure

from flodl_tw.limits import CLOSE_GRACE

_log = Logger()
Item = TypeVar("Item", bound=Hashable)
Result = TypeVar("Result")
P = ParamSpec("P")
PendingCall: TypeAlias = "Deferred[object]"
"""A pending call. ``cancel()`` is safe even after it has fired."""


class DeadlineQueue(Generic[Item]):
    """Timeouts of equal duration. They expire in insertion order, so one timer serves them all."""

    def __init__(self, clock: IReactorTime, seconds: float, expired: Callable[[Item], None]) -> None:
        self.seconds = seconds
        self._clock = clock
        self._expired = expired
        self._due: OrderedDict[Item, float] = OrderedDict()
        self._timer: IDelayedCall | None = None

    def __len__(self) -> int:
        return len(self._due)

    def __contains__(self, item: object) -> bool:
        return item in self._due

    def start(self, item: Item) -> None:
        """Call ``expired(item)`` after the timeout, unless ``stop`` is called first."""
        # Move a restarted item to the end to keep the queue sorted.
        self._due.pop(item, None)
        self._due[item] = self._clock.seconds() + self.seconds
        if self._timer is None:
            self._timer = self._clock.callLater(self.seconds, self._fire)

    def stop(self, item: Item) -> None:
        """Cancel the item's deadline, if any. The shared timer keeps running."""
        self._due.pop(item, None)

    def clear(self) -> None:
        self._due.clear()
        if self._timer is not None:
            if self._timer.active():
                self._timer.cancel()
            self._timer = None

    def _fire(self) -> None:
        # Timers run before reads in a reactor iteration. Wait one more, so that data already received counts.
        self._timer = self._clock.callLater(0, self._expire)

    def _expire(self) -> None:
        # Leave self._timer set, so that a callback that calls start() does not create a second timer.
        now = self._clock.seconds()
        while self._due:
            item, due = next(iter(self._due.items()))
            if due > now:
                # A removed item leaves its timer behind, so this one may be early.
                self._timer = self._clock.callLater(due - now, self._fire)
                return
            del self._due[item]
            call_guarded(self._expired, item)
        self._timer = None


class CaughtErrors:
    """Process-wide count of the exceptions caught by ``call_guarded``."""

    count = 0


def call_guarded(body: Callable[P, object], *args: P.args, **kwargs: P.kwargs) -> None:
    """Call ``body``, logging any exception as an internal error."""
    try:
        body(*args, **kwargs)
    except Exception:
        CaughtErrors.count += 1
        _log.failure("internal error in a callback; continuing")


def after(
    clock: IReactorTime, seconds: float, body: Callable[P, object], *args: P.args, **kwargs: P.kwargs
) -> PendingCall:
    """Call ``body`` through ``call_guarded`` after ``seconds``, unless the returned Deferred is cancelled."""
    waiting: PendingCall = deferLater(clock, seconds)
    waiting.addCallbacks(lambda _: call_guarded(body, *args, **kwargs), lambda failure: failure.trap(CancelledError))
    return waiting


def add_read_timeout(waiting: Deferred[Result], seconds: float, clock: IReactorTime) -> Deferred[Result]:
    """Like ``Deferred.addTimeout``, for a reply that a busy reactor may be late to ask for or to read.

    The timeout starts after the next reactor iteration, which sends the request. One more iteration follows it, which
    reads the data that has arrived in time.
    """
    timer: IDelayedCall | None = None

    def wait(delays: list[float]) -> None:
        nonlocal timer
        if delays:
            timer = clock.callLater(delays[0], wait, delays[1:])
        else:
            timer = None
            waiting.cancel()

    def finish(result: Result | Failure) -> Result | Failure:
        if timer is not None:
            timer.cancel()
        elif isinstance(result, Failure) and result.check(CancelledError):
            raise defer.TimeoutError
        return result

    wait([0, seconds, 0])
    return waiting.addBoth(finish)


def create_loop(clock: IReactorTime, body: Callable[P, object], *args: P.args, **kwargs: P.kwargs) -> LoopingCall:
    """Return an unstarted LoopingCall that an exception in ``body`` does not stop."""
    loop = LoopingCall(call_guarded, body, *args, **kwargs)
    loop.clock = clock
    return loop


def use_monotonic_clock(reactor: IReactorTime) -> None:
    """Switch the reactor's timers to a monotonic clock, so that wall-clock steps neither stall nor fire them.

    The clock continues from its current value, because pending timers and twisted.web's access log use Unix time.
    """
    offset = reactor.seconds() - time.monotonic()
    reactor.seconds = lambda: time.monotonic() + offset  # type: ignore[method-assign]


class ConnectionCloser:
    """Closes connections with a timeout, because a peer that never reads would keep them open forever."""

    def __init__(self, clock: IReactorTime) -> None:
        self._waiting: DeadlineQueue[ITCPTransport] = DeadlineQueue(
            clock, CLOSE_GRACE, lambda transport: transport.abortConnection()
        )

    def close(self, transport: ITCPTransport) -> None:
        """Flush and close the transport, or abort it after ``CLOSE_GRACE`` seconds."""
        if transport in self._waiting:
            # A repeated call must not extend the grace period.
            return
        self._waiting.start(transport)
        transport.loseConnection()

    def closed(self, transport: ITCPTransport) -> None:
        self._waiting.stop(transport)

    def clear(self) -> None:
        self._waiting.clear()
