"""Blocking calls that may never return."""

from __future__ import annotations

import errno
import threading
import time
from collections.abc import Callable
from typing import TypeVar

from twisted.internet.defer import Deferred, fail
from twisted.internet.interfaces import IReactorFromThreads
from twisted.python.failure import Failure

from flodl_tw.util.process_limit import describe_process_limit

Result = TypeVar("Result")


def defer_to_daemon_thread(reactor: IReactorFromThreads, name: str, work: Callable[[], Result]) -> Deferred[Result]:
    """Call ``work`` in a thread that, unlike Twisted's pool, cannot delay exit. Fail with OSError if none starts."""
    result: Deferred[Result] = Deferred()

    def run() -> None:
        try:
            reactor.callFromThread(result.callback, work())
        except Exception:
            reactor.callFromThread(result.errback, Failure())

    try:
        threading.Thread(target=run, name=name, daemon=True).start()
    except RuntimeError:
        return fail(OSError(describe_process_limit()))
    return result


class BoundedCaller:
    """Makes synchronous calls to a file system that may hang, for code whose results must stay in order.

    Consecutive calls block for at most ``max_secs`` in total, and the time between calls restores that allowance.
    A call that outlasts it keeps its thread, and no other call starts until it returns.

    If no thread can start, the caller's own thread makes the call, or ``requires_thread`` makes it time out.
    """

    def __init__(self, name: str, max_secs: float, *, requires_thread: bool = False) -> None:
        self._name = name
        self._requires_thread = requires_thread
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
            if self._requires_thread:
                raise TimeoutError(errno.ETIMEDOUT, "no thread can start") from None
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
