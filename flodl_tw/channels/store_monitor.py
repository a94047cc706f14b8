"""Publishes one event per store key that ranks wait too long for. Polling keeps this off the query path."""

from __future__ import annotations

from typing import Final

from flodl_tw.controller.controller import Controller
from flodl_tw.core.run.events import StoreStalled
from flodl_tw.core.sanitize import make_printable
from flodl_tw.core.store.world_store import MAX_KEY_CHARS
from flodl_tw.mux.interfaces import IChannelContext
from flodl_tw.util.timers import create_loop

POLLS_PER_STALL_TIMEOUT: Final = 6


class StoreStallMonitor:
    """Polls the store's pending waits while it has clients."""

    def __init__(self, mux: IChannelContext, controller: Controller) -> None:
        self._controller = controller
        self._secs = mux.limits.store_stall
        self._loop = create_loop(mux.clock, self._poll)
        mux.at_close(self.stop)

    def start(self) -> None:
        if not self._loop.running:
            self._loop.start(self._secs / POLLS_PER_STALL_TIMEOUT, now=False)

    def stop(self) -> None:
        if self._loop.running:
            self._loop.stop()

    def _poll(self) -> None:
        run = self._controller.run
        if run.store is None or run.is_over or not run.store.clients:
            self.stop()
            return
        for wait in run.store.collect_new_stalls(self._secs):
            stalled = StoreStalled(make_printable(wait.key, MAX_KEY_CHARS), wait.clients, int(wait.seconds))
            self._controller.journal.publish(run.run_id, stalled)
