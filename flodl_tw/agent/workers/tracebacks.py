"""Detects an uncaught exception before its rank exits, because the rank's peers often exit sooner."""

from __future__ import annotations

import re
from collections.abc import Callable
from typing import Final

from twisted.internet.interfaces import IDelayedCall, IReactorTime

SETTLE_SECS: Final = 0.02
"""Time for the rest of the traceback to arrive."""
# torch.distributed's sys.excepthook adds the prefix, so an exception that is only logged does not match.
UNCAUGHT: Final = re.compile(rb"\[rank[0-9]+\]: Traceback \(most recent call last\)")
_WRAP: Final = re.compile(rb"\n(?!\[rank[0-9]+\]:)(?=[^\r\n]*\n)")


def unwrap_traceback(data: bytes) -> bytes:
    """Join the lines of a prefixed traceback that were wrapped to the terminal's width."""
    return _WRAP.sub(b"", data)


class TracebackWatcher:
    """Calls ``raised`` once, shortly after a rank's stderr shows an uncaught exception."""

    def __init__(self, clock: IReactorTime, raised: Callable[[], None]) -> None:
        self._clock = clock
        self._raised = raised
        self._timer: IDelayedCall | None = None

    def feed(self, data: bytes) -> None:
        if self._timer is None and UNCAUGHT.search(data):
            self._timer = self._clock.callLater(SETTLE_SECS, self._raised)

    def flush(self) -> None:
        """Report a detected exception without further delay."""
        if self._timer is not None and self._timer.active():
            self._timer.cancel()
            self._raised()
