"""Holds an HTTP connection that arrives before a job's controller has imported its web server."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from twisted.internet.defer import CancelledError, Deferred
from twisted.internet.interfaces import ITransport
from twisted.logger import Logger
from twisted.python.failure import Failure
from zope.interface import implementer

from flodl_tw.limits import MAX_CHECK_BODY, MAX_HEAD
from flodl_tw.mux.interfaces import IChannel
from flodl_tw.mux.peeker import Peeker

MAX_BUFFERED_BYTES: Final = 2 * (MAX_HEAD + MAX_CHECK_BODY)
"""The web server refuses a request long before this size, so it never needs the rest."""
_log = Logger()


@implementer(IChannel)
class PostponedChannel:
    """Buffers a connection's input until ``ready`` fires, and then replays it to the channel that ``build`` returns.

    The connection still counts as pending, so the multiplexer limits how many there are.
    """

    def __init__(self, peeker: Peeker, ready: Deferred[None], build: Callable[[Peeker], IChannel]) -> None:
        self._peeker = peeker
        self._ready = ready
        self._build = build
        self._data = b""
        self._has_eof = False

    def makeConnection(self, transport: ITransport) -> None:
        self._ready.addCallback(self._replay).addErrback(self._handle_failure)

    def dataReceived(self, data: bytes) -> None:
        self._data += data[: MAX_BUFFERED_BYTES - len(self._data)]

    def readConnectionLost(self) -> None:
        self._has_eof = True

    def connectionLost(self, reason: Failure) -> None:
        self._ready.cancel()

    def _replay(self, result: None) -> None:
        self._peeker.attach_channel(self._build(self._peeker))
        self._peeker.dataReceived(self._data)
        if self._has_eof:
            self._peeker.readConnectionLost()

    def _handle_failure(self, failure: Failure) -> None:
        if not isinstance(failure.value, CancelledError):
            _log.failure("an HTTP request cannot be served", failure)
            self._peeker.close()
