"""Notices a rank that exits because of a SIGHUP that it appeared to handle.

A shell's trap counts as a handler. Behind a wrapper that forwards the signal, such as ``uv run``, the program's own
handler decides. If the rank then dies of SIGHUP, or exits with 143 within ten minutes, the agent stops instead of
restarting it.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import dataclass
from signal import SIGHUP, SIGTERM

from twisted.internet.interfaces import IReactorTime

from flodl_tw.agent.outcome import SIGNAL_BASE
from flodl_tw.core.wire.interruptions import SIGNAL_EXIT_SECS


@dataclass(eq=False)
class HangupWatcher:
    clock: IReactorTime

    def __post_init__(self) -> None:
        self._on_fatal: Callable[[], None] = lambda: None
        self._hung_up_at = -math.inf

    def record_hangup(self, on_fatal: Callable[[], None]) -> None:
        """Record that SIGHUP is being forwarded. Call ``on_fatal`` for each rank that exits as a result."""
        self._on_fatal = on_fatal
        self._hung_up_at = self.clock.seconds()

    def handle_exit(self, code: int, *, is_stopping: bool) -> None:
        """Examine a rank's exit. ``is_stopping`` means that the agent or its guardian has sent it SIGTERM."""
        is_recent = self.clock.seconds() <= self._hung_up_at + SIGNAL_EXIT_SECS
        # A program with one handler for all stop signals saves, and then exits as it does after SIGTERM.
        has_saved = is_recent and not is_stopping and code in (-SIGTERM, SIGNAL_BASE + SIGTERM)
        if has_saved or code in (-SIGHUP, SIGNAL_BASE + SIGHUP):
            self._on_fatal()
