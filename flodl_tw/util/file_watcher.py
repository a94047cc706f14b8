"""Polls files on the I/O thread, so that a hung mount cannot block the reactor."""

from __future__ import annotations

from collections.abc import Callable
from typing import TypeVar

from twisted.application.service import Service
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
        self._is_queued = False

        def queue_poll() -> None:
            # Behind a hung mount, more polls would fill the queue, which would then drop writes.
            if not self._is_queued:
                self._is_queued = True
                disk.submit(path, run_poll, lambda result: call_guarded(apply, result))

        def run_poll() -> T:
            # Clear this first, so that a poll that raises is not the last.
            self._is_queued = False
            return poll()

        self._interval = interval
        self._loop = create_loop(clock, queue_poll)

    def startService(self) -> None:
        super().startService()
        self._loop.start(self._interval, now=False)

    def stopService(self) -> None:
        super().stopService()
        if self._loop.running:
            self._loop.stop()
