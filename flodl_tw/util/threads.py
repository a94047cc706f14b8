"""Blocking calls that may never return."""

from __future__ import annotations

import errno
import threading
import time
from collections.abc import Callable
from functools import partial
from queue import SimpleQueue
from typing import TypeVar

from twisted.internet.defer import Deferred, fail
from twisted.internet.interfaces import IReactorFromThreads
from twisted.python.failure import Failure

from flodl_tw.util.process_limit import describe_process_limit

Result = TypeVar("Result")


def defer_to_daemon_thread(reactor: IReactorFromThreads, name: str, work: Callable[[], Result]) -> Deferred[Result]:
    """Call ``work`` in a thread that, unlike Twisted's pool, cannot delay exit. Fail with OSError if none starts."""
    result: Deferred[Result] = Deferred()
    try:
        threading.Thread(target=partial(_deliver, reactor, work, result), name=name, daemon=True).start()
    except RuntimeError:
        return fail(OSError(describe_process_limit()))
    return result


def _deliver(reactor: IReactorFromThreads, work: Callable[[], Result], result: Deferred[Result]) -> None:
    """Call ``work`` in this thread, and fire ``result`` in the reactor's."""
    try:
        reactor.callFromThread(result.callback, work())
    except Exception:
        reactor.callFromThread(result.errback, Failure())


class DaemonWorker:
    """Makes calls in order in one daemon thread, because starting a thread costs more than a frequent, short call."""

    def __init__(self, reactor: IReactorFromThreads, name: str) -> None:
        self._reactor = reactor
        self._name = name
        self._calls: SimpleQueue[Callable[[], None] | None] = SimpleQueue()
        self._has_thread = False

    def defer(self, work: Callable[[], Result]) -> Deferred[Result]:
        """Call ``work`` in the thread. Fail with OSError if the thread cannot start; the next call tries again."""
        if not self._has_thread:
            try:
                threading.Thread(target=self._run, name=self._name, daemon=True).start()
            except RuntimeError:
                return fail(OSError(describe_process_limit()))
            self._has_thread = True

        result: Deferred[Result] = Deferred()
        self._calls.put(partial(_deliver, self._reactor, work, result))
        return result

    def close(self) -> None:
        """Let the thread end after its pending calls, without waiting for them. Do not call ``defer`` afterward."""
        self._calls.put(None)

    def _run(self) -> None:
        while call := self._calls.get():
            call()


class BoundedCaller:
    """Makes synchronous calls to a file system that may hang, for code whose results must stay in order.

    Consecutive calls block for at most ``max_secs`` in total, and the time between calls restores that allowance.
    A call that outlasts it keeps its thread, and no other call starts until it returns.
    """

    def __init__(self, name: str, max_secs: float) -> None:
        self._name = name
        self._max_secs = self._allowed_secs = max_secs
        self._returned_at = time.monotonic()
        self._thread: threading.Thread | None = None

    def call(self, work: Callable[[], Result]) -> Result:
        """Return the result of ``work``, or raise its exception. After a TimeoutError, ``work`` may still finish."""
        self._check_idle()
        results: list[Result] = []
        errors: list[Exception] = []

        def run() -> None:
            try:
                results.append(work())
            except Exception as error:
                errors.append(error)

        self._thread = threading.Thread(target=run, name=self._name, daemon=True)
        try:
            self._thread.start()
        except RuntimeError:
            # At the process limit, the disk is most likely healthy, and the result may explain a rank's failure.
            run()
        else:
            self._wait(self._thread)
        self._check_idle()
        if errors:
            raise errors.pop()
        return results[0]

    def _wait(self, thread: threading.Thread) -> None:
        started_at = time.monotonic()
        # A slow disk could otherwise block the reactor for ``max_secs`` in each of many consecutive calls.
        idle_secs = started_at - self._returned_at
        secs = min(self._max_secs, self._allowed_secs + idle_secs)
        thread.join(secs)
        self._returned_at = time.monotonic()
        waited_secs = self._returned_at - started_at
        self._allowed_secs = max(0, secs - waited_secs)

    def _check_idle(self) -> None:
        if self._thread is not None and self._thread.is_alive():
            raise TimeoutError(errno.ETIMEDOUT, "the file system is not responding")
