"""One small request and its response, on a connection of their own."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from twisted.internet import defer
from twisted.internet.endpoints import connectProtocol
from twisted.internet.error import ConnectError, ConnectingCancelledError
from twisted.internet.interfaces import IReactorTime, IStreamClientEndpoint, ITCPTransport
from twisted.internet.protocol import Protocol, connectionDone
from twisted.python.failure import Failure

MAX_RESPONSE_BYTES: Final = 4096


class _Exchange(Protocol):
    transport: ITCPTransport

    def __init__(self, request: bytes, is_complete: Callable[[bytes], bool]) -> None:
        self.response: defer.Deferred[bytes] = defer.Deferred()
        self._request = request
        self._is_complete = is_complete
        self._data = b""

    def connectionMade(self) -> None:
        self.transport.write(self._request)

    def dataReceived(self, data: bytes) -> None:
        self._data += data
        if self._is_complete(self._data) or len(self._data) > MAX_RESPONSE_BYTES:
            self._finish()

    def connectionLost(self, reason: Failure = connectionDone) -> None:
        self._finish()

    def _finish(self) -> None:
        if not self.response.called:
            self.response.callback(self._data)


async def exchange(
    clock: IReactorTime,
    endpoint: IStreamClientEndpoint,
    request: bytes,
    is_complete: Callable[[bytes], bool],
    secs: float,
) -> bytes:
    """Send ``request`` and return the start of the response. It is empty after a connection error or a timeout."""
    protocol = _Exchange(request, is_complete)
    try:
        await connectProtocol(endpoint, protocol)
        return await protocol.response.addTimeout(secs, clock)
    except ConnectingCancelledError:
        raise defer.CancelledError from None
    except (ConnectError, defer.TimeoutError, OSError):
        return b""
    finally:
        if protocol.connected:
            protocol.transport.abortConnection()
