"""Blocking calls that may never return."""

from __future__ import annotations

import threading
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
