"""An in-memory transport with a fake socket."""

from __future__ import annotations

import socket
from typing import Any

from twisted.internet.address import IPv4Address
from twisted.internet.interfaces import ISystemHandle
from zope.interface import implementer

from flodl_tw.testing import FakeTransport

CLIENT_ADDRESS = IPv4Address("TCP", "10.0.0.1", 40000)


@implementer(ISystemHandle)
class SocketTransport(FakeTransport):
    """A fake transport with half-close and a real socket handle."""

    connected = True

    def __init__(self, clock: Any, peer: IPv4Address) -> None:
        super().__init__(clock, peer, reads=True)
        self.handle = socket.socket()
        self.is_write_closed = False

    def getHandle(self) -> Any:
        return self.handle

    def unregisterProducer(self) -> None:  # noqa: N802  Twisted's name
        self.producer = None

    def loseWriteConnection(self) -> None:
        self.is_write_closed = True

    def lose(self, reason: Exception) -> None:
        self.connected = False
        super().lose(reason)

    @property
    def paused(self) -> bool:
        return bool(self.producerState == "paused")
