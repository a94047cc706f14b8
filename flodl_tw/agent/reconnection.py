"""One attempt to resume this host's session with the controller after the control connection was lost."""

from __future__ import annotations

from twisted.internet.defer import Deferred
from twisted.internet.interfaces import ITCPTransport
from twisted.internet.protocol import Protocol, connectionDone
from twisted.python.failure import Failure

from flodl_tw.core.errors import WireError
from flodl_tw.core.wire.join_client import ControllerMessage
from flodl_tw.core.wire.resume import ResumeClient


class Reconnection(Protocol):
    """Reconnects to the controller, then hands the connection to ``successor``, the agent's existing protocol."""

    transport: ITCPTransport
    successor: Protocol | None = None
    _handshake: tuple[ResumeClient, Deferred[list[ControllerMessage]]] | None = None

    def resume(self, client: ResumeClient, epoch: int, timestamp: int) -> Deferred[list[ControllerMessage]]:
        """Request to resume the session. Fire with the controller's replies, or an empty list on failure."""
        reply: Deferred[list[ControllerMessage]] = Deferred()
        self._handshake = client, reply
        self.transport.write(client.resume(epoch, timestamp))
        return reply

    def dataReceived(self, data: bytes) -> None:
        if self.successor is not None:
            self.successor.dataReceived(data)
        elif self._handshake is not None:
            client = self._handshake[0]
            try:
                messages = client.feed(data)
            except WireError:
                self._finish([])
                return
            if proof := client.take_output():
                self.transport.write(proof)
            if messages:
                self._finish(messages)

    def connectionLost(self, reason: Failure = connectionDone) -> None:
        if self.successor is not None:
            self.successor.connectionLost(reason)
        self._finish([])

    def _finish(self, messages: list[ControllerMessage]) -> None:
        handshake, self._handshake = self._handshake, None
        if handshake is not None:
            handshake[1].callback(messages)
