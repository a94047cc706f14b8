"""A manually driven reactor and in-memory transports for agent tests."""

from __future__ import annotations

import queue
import socket
from collections.abc import Callable
from typing import Any

from twisted.internet.address import IPv4Address, IPv6Address
from twisted.python.failure import Failure
from twisted.trial.unittest import SynchronousTestCase

from flodl_tw.core.wire.framing import JOIN_MAGIC, FrameReader
from flodl_tw.core.wire.messages import JoinMessage, decode_join
from flodl_tw.testing import FakeTransport
from tests.support.reactors import ResolvingReactor

THREAD_CALLBACK_SECS = 10


def decode_hello(data: bytes) -> JoinMessage:
    """Decode the hello at the start of a connection."""
    reader = FrameReader()
    reader.feed(data.removeprefix(JOIN_MAGIC))
    frame = reader.next_frame()
    assert frame is not None
    return decode_join(frame.payload, frame.version)


def entries(*addresses: str) -> list[Any]:
    """Build a ``socket.getaddrinfo`` result for these addresses."""
    return [
        (socket.AF_INET6, socket.SOCK_STREAM, 6, "", (address, 0, 0, 0))
        if ":" in address
        else (socket.AF_INET, socket.SOCK_STREAM, 6, "", (address, 0))
        for address in addresses
    ]


class LinkTransport(FakeTransport):
    def __init__(self, clock: Any, peer: Any, *, reads: bool = True) -> None:
        super().__init__(clock, peer, reads)
        self.handle = socket.socket()

    def getHandle(self) -> Any:
        return self.handle

    def lose(self, why: Exception) -> None:
        self.handle.close()
        super().lose(why)


class ManualReactor(ResolvingReactor):
    """A reactor whose thread callbacks and connection attempts are completed by the test."""

    def __init__(self) -> None:
        super().__init__()
        self._calls: queue.Queue[Callable[[], object]] = queue.Queue()
        self.settled: set[int] = set()

    def callFromThread(self, call: Callable[..., object], *arguments: Any) -> None:  # noqa: N802  Twisted's name
        self._calls.put(lambda: call(*arguments))

    def run_thread_callback(self) -> None:
        self._calls.get(timeout=THREAD_CALLBACK_SECS)()

    def attempted_addresses(self) -> list[str]:
        """Return the address of every connection attempt, in order."""
        return [client[0] for client in self.tcpClients]

    def pending_addresses(self) -> list[str]:
        """Return the addresses of pending connection attempts."""
        return [
            address
            for index, address in enumerate(self.attempted_addresses())
            if index not in self.settled and not self.connectors[index].stoppedConnecting
        ]

    def take(self, index: int = -1, *, reads: bool = True) -> LinkTransport:
        """Complete a connection attempt and return its transport."""
        index %= len(self.tcpClients)
        self.settled.add(index)
        host, port, factory = self.tcpClients[index][:3]
        peer = (IPv6Address if ":" in host else IPv4Address)("TCP", host, port)
        transport = LinkTransport(self, peer, reads=reads)
        protocol = factory.buildProtocol(peer)
        transport.protocol = protocol
        protocol.makeConnection(transport)
        return transport

    def refuse(self, error: Exception, index: int = -1) -> None:
        index %= len(self.tcpClients)
        self.settled.add(index)
        self.tcpClients[index][2].clientConnectionFailed(self.connectors[index], Failure(error))


class AgentTestCase(SynchronousTestCase):
    def setUp(self) -> None:
        self.reactor = ManualReactor()
        self.output: list[str] = []

    def assert_idle(self) -> None:
        self.assertEqual([str(call) for call in self.reactor.getDelayedCalls()], [])
        self.assertEqual(self.reactor.pending_addresses(), [])

    def timers(self) -> list[float]:
        """Return the seconds until each timer fires."""
        now = self.reactor.seconds()
        return sorted(round(call.getTime() - now, 6) for call in self.reactor.getDelayedCalls())
