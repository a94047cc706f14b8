"""Detects an uncaught exception before its rank exits, because the rank's peers often exit sooner."""

from __future__ import annotations

import math
import re
from collections.abc import Callable
from typing import Final

from twisted.internet.interfaces import IDelayedCall, IReactorTime

SETTLE_SECS: Final = 0.02
"""Time for the rest of the traceback to arrive."""
RECENT_SECS: Final = 10.0
"""Maximum age of a logged exception that can explain a failure."""
QUIET_SECS: Final = 600.0
"""A rank that survived another exception within this time logs them routinely."""
# torch.distributed's sys.excepthook adds the prefix, so an exception that is only logged does not match.
UNCAUGHT: Final = re.compile(rb"\[rank[0-9]+\]: Traceback \(most recent call last\)")
_WRAP: Final = re.compile(rb"\n(?!\[rank[0-9]+\]:)(?=[^\r\n]*\n)")


def unwrap_traceback(data: bytes) -> bytes:
    """Join the lines of a prefixed traceback that were wrapped to the terminal's width."""
    return _WRAP.sub(b"", data)


class TracebackWatcher:
    """Calls ``raised`` shortly after a rank's stderr shows a traceback."""

    def __init__(self, clock: IReactorTime, raised: Callable[[], object]) -> None:
        self._clock = clock
        self._raised = raised
        self._timer: IDelayedCall | None = None
        self._first_at = -math.inf
        self._last_at = -math.inf
        self.uncaught_at = -math.inf
        """The time of the last traceback that ended an interpreter, which may be a subprocess of the rank."""

    @property
    def has_new_traceback(self) -> bool:
        """Whether the rank has only just started to print tracebacks."""
        return self._clock.seconds() - self._first_at < RECENT_SECS

    def feed(self, data: bytes) -> None:
        if b"Traceback (most recent call last)" not in data:
            return
        now = self._clock.seconds()
        if now - self._last_at > QUIET_SECS:
            self._first_at = now
        self._last_at = now
        if UNCAUGHT.search(data):
            self.uncaught_at = now
        if self._timer is None or not self._timer.active():
            self._timer = self._clock.callLater(SETTLE_SECS, self._raised)

    def flush(self) -> None:
        """Report a detected exception without further delay."""
        if self._timer is not None and self._timer.active():
            self._timer.cancel()
            self._raised()
