"""Immediate writes, and error detection on sockets that the reactor is not reading."""

from __future__ import annotations

import select
import socket
import struct
import unittest
from typing import Any

from twisted.internet.error import ConnectionDone, ConnectionLost
from twisted.internet.interfaces import IFileDescriptor
from twisted.internet.protocol import Protocol
from twisted.internet.testing import AccumulatingProtocol, MemoryReactorClock, StringTransport
from twisted.python.failure import Failure
from twisted.trial.unittest import SynchronousTestCase
from zope.interface import implementer

from flodl_tw.net.transports import MonitoredServer, SocketErrorMonitor, send


class FakeReactor:
    def __init__(self) -> None:
        self.writers: list[object] = []

    def addReader(self, reader: object) -> None:
        """Ignore readers."""

    def removeReader(self, reader: object) -> None:
        """Ignore readers."""

    def addWriter(self, writer: object) -> None:
        if writer not in self.writers:
            self.writers.append(writer)

    def removeWriter(self, writer: object) -> None:
        if writer in self.writers:
            self.writers.remove(writer)


class SendTests(unittest.TestCase):
    def setUp(self) -> None:
        local, self.peer = socket.socketpair()
        local.setblocking(False)
        self.addCleanup(local.close)
        self.addCleanup(self.peer.close)
        self.reactor = FakeReactor()
        server: Any = MonitoredServer
        self.transport = server(local, Protocol(), ("127.0.0.1", 1), None, 1, self.reactor)
        self.assertEqual(self.reactor.writers, [])

    def test_small_writes_bypass_the_reactor(self) -> None:
        send(self.transport, b"one")
        send(self.transport, b"two")
        self.assertEqual(self.reactor.writers, [])
        self.assertEqual(self.peer.recv(100), b"onetwo")

    def test_overflow_is_buffered_in_order(self) -> None:
        sent = [bytes((number,)) * 65536 for number in range(64)]
        for part in sent:
            send(self.transport, part)
        self.assertEqual(self.reactor.writers, [self.transport])
        received = b""
        while self.reactor.writers:
            received += self.peer.recv(65536)
            self.assertIsNone(self.transport.doWrite())
        send(self.transport, b"last")
        self.assertEqual(self.reactor.writers, [])
        all_bytes = b"".join(sent) + b"last"
        while len(received) < len(all_bytes):
            received += self.peer.recv(65536)
        self.assertTrue(received == all_bytes)

    def test_send_does_not_overtake_buffered_write(self) -> None:
        self.transport.write(b"one")
        send(self.transport, b"two")
        self.transport.doWrite()
        self.assertEqual(self.peer.recv(100), b"onetwo")

    def test_write_error_is_deferred_to_the_reactor(self) -> None:
        self.peer.close()
        send(self.transport, b"one")
        self.assertEqual(self.reactor.writers, [self.transport])
        self.assertIsInstance(self.transport.doWrite(), ConnectionLost)

    def test_other_transports_fall_back_to_write(self) -> None:
        transport = StringTransport()
        send(transport, b"one")
        self.assertEqual(transport.value(), b"one")


class AbortTests(unittest.TestCase):
    def test_shutdown_can_close_a_connection_that_is_being_aborted(self) -> None:
        local, peer = socket.socketpair()
        self.addCleanup(peer.close)
        reactor = MemoryReactorClock()
        protocol = AccumulatingProtocol()
        transport = MonitoredServer(local, protocol, ("127.0.0.1", 1), None, 1, reactor)
        transport.abortConnection()
        # The reactor does this to every connection when it stops.
        transport.connectionLost(Failure(ConnectionLost()))
        reactor.advance(0)
        self.assertIs(protocol.closedReason.type, ConnectionLost)


@implementer(IFileDescriptor)
class Descriptor:
    def __init__(self, sock: socket.socket) -> None:
        self.socket = sock

    def fileno(self) -> int:
        return self.socket.fileno()


class FakeSide:
    """A proxy side that records calls to ``abort``."""

    def __init__(self, sock: socket.socket) -> None:
        self.transport: Any = Descriptor(sock)
        self.monitored_fd: int | None = None
        self.aborts: list[str] = []

    def abort(self) -> None:
        self.aborts.append("aborted")


class SocketErrorMonitorTests(SynchronousTestCase):
    def setUp(self) -> None:
        self.monitor = SocketErrorMonitor(MemoryReactorClock())

    def side(self) -> tuple[FakeSide, socket.socket, list[str]]:
        """Return a side on a real socket, its peer socket, and its list of aborts."""
        listener = socket.create_server(("127.0.0.1", 0))
        self.addCleanup(listener.close)
        far = socket.create_connection(listener.getsockname())
        near, _ = listener.accept()
        for end in (far, near):
            self.addCleanup(end.close)
        side = FakeSide(near)
        return side, far, side.aborts

    def reset(self, end: socket.socket) -> None:
        end.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        end.close()

    def test_reset_aborts_but_eof_does_not(self) -> None:
        for end, expected in ((self.reset, ["aborted"]), (socket.socket.close, [])):
            side, far, aborts = self.side()
            self.monitor.add(side)
            end(far)
            self.monitor.doRead()
            self.assertEqual(aborts, expected)

    def test_hangup_is_reported_once(self) -> None:
        near, far = socket.socketpair()
        self.addCleanup(near.close)
        side = FakeSide(near)
        self.monitor.add(side)
        far.close()
        poll = select.poll()
        poll.register(self.monitor.fileno(), select.POLLIN)
        self.assertNotEqual(poll.poll(1000), [])
        self.monitor.doRead()
        self.assertEqual(poll.poll(0), [])

    def test_removed_side_is_not_aborted(self) -> None:
        side, far, aborts = self.side()
        self.monitor.add(side)
        self.monitor.remove(side)
        self.reset(far)
        self.monitor.doRead()
        self.assertEqual(aborts, [])

    def test_reused_descriptor_aborts_only_its_new_owner(self) -> None:
        old, _, old_aborts = self.side()
        self.monitor.add(old)
        old.transport.socket.close()
        self.monitor.remove(old)
        new, far, aborts = self.side()
        self.monitor.add(new)
        self.reset(far)
        self.monitor.doRead()
        self.assertEqual((old_aborts, aborts), ([], ["aborted"]))

    def test_transport_without_descriptor_is_ignored(self) -> None:
        side, _, _ = self.side()
        side.transport = StringTransport()
        self.monitor.add(side)
        self.assertIsNone(side.monitored_fd)

    def test_add_and_remove_are_safe_after_monitor_closes(self) -> None:
        side, _, _ = self.side()
        late, _, _ = self.side()
        self.monitor.add(side)
        self.monitor.connectionLost(Failure(ConnectionDone()))
        self.monitor.remove(side)
        self.monitor.add(late)
        self.monitor.remove(late)
        self.assertEqual((side.monitored_fd, late.monitored_fd), (None, None))
