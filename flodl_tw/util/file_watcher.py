"""Polls files on the I/O thread, so that a hung mount cannot block the reactor."""

from __future__ import annotations

from collections.abc import Callable
from typing import TypeVar

from twisted.application.service import Service
from twisted.internet.defer import Deferred
from twisted.internet.interfaces import IReactorTime

from flodl_tw.util.io_thread import FileIoExecutor
from flodl_tw.util.timers import call_guarded, create_loop

T = TypeVar("T")


class FileWatcher(Service):
    """Runs ``poll`` on the I/O thread every ``interval`` seconds, then ``apply`` on the reactor with its result."""

    def __init__(
        self,
        clock: IReactorTime,
        disk: FileIoExecutor,
        path: str,
        interval: float,
        poll: Callable[[], T],
        apply: Callable[[T], object] = lambda result: None,
    ) -> None:
        def check() -> Deferred[None]:
            # LoopingCall waits for the Deferred, so polls do not pile up behind a hung mount.
            done: Deferred[T] = Deferred()
            disk.submit(path, poll, done.callback)
            return done.addCallback(lambda result: call_guarded(apply, result))

        self._interval = interval
        self._loop = create_loop(clock, check)

    def startService(self) -> None:
        super().startService()
        self._loop.start(self._interval, now=False)

    def stopService(self) -> None:
        super().stopService()
        if self._loop.running:
            self._loop.stop()
