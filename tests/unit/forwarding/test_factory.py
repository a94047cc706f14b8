"""Forwarding: backend connection attempts, timeouts and descriptor accounting."""

from __future__ import annotations

import gc
import socket

from twisted.internet.address import IPv4Address
from twisted.internet.error import ConnectError, ConnectionDone, ConnectionLost
from twisted.internet.testing import MemoryReactorClock
from twisted.logger import LogLevel
from twisted.python.failure import Failure

from flodl_tw.config.socket_options import TCP_USER_TIMEOUT
from flodl_tw.core.close_reasons import DropReason
from flodl_tw.core.wire.framing import DATA_MAGIC
from flodl_tw.forwarding.factory import ForwardFactory
from flodl_tw.limits import Limits
from flodl_tw.logs.rate_limit import SUMMARY_INTERVAL_SECS
from flodl_tw.mux.capacity import Capacity
from flodl_tw.mux.factory import MuxFactory
from flodl_tw.testing import FakePort
from tests.support.in_memory import InMemoryTestCase
from tests.support.socket_transport import CLIENT_ADDRESS, SocketTransport

BACKEND = IPv4Address("TCP", "10.0.0.9", 7001)


class ForwardTestCase(InMemoryTestCase):
    """A multiplexer that forwards the data channel to a fake backend."""

    def setUp(self) -> None:
        super().setUp()
        self.reactor = MemoryReactorClock()
        self.build()

    def build(self, capacity: int = 1000) -> None:
        self.mux = MuxFactory(self.reactor, Limits(), capacity=Capacity(self.reactor, capacity))
        self.mux.routes = {DATA_MAGIC: ForwardFactory(self.mux, self.reactor, "data", ["tcp:10.0.0.9:7001"])}
        self.port = FakePort()
        self.mux.attach_port(self.port)

    def connect(self, *parts: bytes) -> SocketTransport:
        transport = SocketTransport(self.reactor, CLIENT_ADDRESS)
        self.addCleanup(transport.handle.close)
        transport.protocol = self.mux.buildProtocol(CLIENT_ADDRESS)
        transport.protocol.makeConnection(transport)
        for part in parts:
            transport.protocol.dataReceived(part)
        return transport

    def accept_backend(self, attempt: int = -1) -> SocketTransport:
        transport = SocketTransport(self.reactor, BACKEND)
        self.addCleanup(transport.handle.close)
        transport.protocol = self.reactor.tcpClients[attempt][2].buildProtocol(BACKEND)
        transport.protocol.makeConnection(transport)
        return transport

    def refuse(self, attempt: int = -1) -> None:
        factory = self.reactor.tcpClients[attempt][2]
        factory.clientConnectionFailed(self.reactor.connectors[attempt], Failure(ConnectError()))

    def stopped(self, attempt: int = -1) -> bool:
        return bool(self.reactor.connectors[attempt].stoppedConnecting)

    def assert_silent(self) -> None:
        """Assert that nothing is logged, including unhandled failures in collected Deferreds."""
        self.reactor.tcpClients.clear()
        self.reactor.connectors.clear()
        gc.collect()
        self.assertEqual([failure.type for failure in self.flushLoggedErrors()], [])
        self.assertEqual(self.lines(), [])

    def assert_no_timers(self) -> None:
        """Assert that no timer remains after the multiplexer closes."""
        self.mux.close_all()
        self.assertEqual([str(call) for call in self.reactor.getDelayedCalls()], [])


class ConnectTests(ForwardTestCase):
    def test_connects_only_after_complete_magic(self) -> None:
        client = self.connect(DATA_MAGIC[:3])
        self.assertEqual(self.reactor.tcpClients, [])
        client.protocol.dataReceived(DATA_MAGIC[3:])
        self.assertEqual([attempt[:2] for attempt in self.reactor.tcpClients], [("10.0.0.9", 7001)])

    def test_client_is_paused_until_backend_connects(self) -> None:
        client = self.connect(DATA_MAGIC[:2], DATA_MAGIC[2:] + b"first")
        self.assertTrue(client.paused)
        backend = self.accept_backend()
        self.assertEqual(backend.value(), DATA_MAGIC + b"first")
        self.assertFalse(client.paused)
        client.protocol.dataReceived(b" second")
        self.assertEqual(backend.value(), DATA_MAGIC + b"first second")
        backend.protocol.dataReceived(b"result")
        self.assertEqual(client.value(), b"result")
        self.assertFalse(client.disconnecting or backend.disconnecting)
        channel = self.mux.routes[DATA_MAGIC]
        self.assertEqual((channel.open_count, channel.bytes_up, channel.bytes_down), (1, 4 + len(b"first second"), 6))
        client.lose(ConnectionDone())
        self.assertEqual(channel.open_count, 0)

    def test_proxy_header_precedes_data(self) -> None:
        channel = ForwardFactory(self.mux, self.reactor, "data", ["tcp:10.0.0.9:7001"], sends_proxy_header=True)
        self.mux.routes = {DATA_MAGIC: channel}
        client = self.connect(DATA_MAGIC)
        backend = self.accept_backend()
        client.protocol.dataReceived(b"first")
        header = b"PROXY TCP4 10.0.0.1 10.0.0.100 40000 29500\r\n"
        self.assertEqual(backend.value(), header + DATA_MAGIC + b"first")

    def test_each_side_is_registered_as_producer_of_the_other(self) -> None:
        client = self.connect(DATA_MAGIC)
        backend = self.accept_backend()
        self.assertIs(client.producer.transport, backend)
        self.assertIs(backend.producer.transport, client)
        self.assertTrue(client.streaming and backend.streaming)

    def test_backend_socket_options(self) -> None:
        self.connect(DATA_MAGIC)
        handle = self.accept_backend().handle
        self.assertEqual(handle.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE), 1)
        for option, value in (
            (socket.TCP_NODELAY, 1),
            (TCP_USER_TIMEOUT, 30_000),
            (socket.TCP_KEEPIDLE, 10),
            (socket.TCP_KEEPINTVL, 5),
            (socket.TCP_KEEPCNT, 3),
        ):
            self.assertEqual(handle.getsockopt(socket.IPPROTO_TCP, option), value, option)

    def test_routed_connection_has_no_mux_deadline(self) -> None:
        client = self.connect(DATA_MAGIC)
        self.accept_backend()
        self.reactor.advance(299)
        self.assertFalse(client.lost)
        self.assertEqual(len(self.mux.pending), 0)

    def test_connect_timeout_resets_client_and_cancels_attempt(self) -> None:
        client = self.connect(DATA_MAGIC)
        self.reactor.advance(4.9)
        self.assertFalse(client.aborted)
        self.reactor.advance(0.2)
        self.reactor.advance(0)
        self.assertTrue(client.aborted)
        self.assertTrue(self.stopped())
        self.assertEqual(self.mux.close_counts[DropReason.BACKEND_UNREACHABLE], 1)
        line = self.line("data backend tcp:10.0.0.9:7001", level=LogLevel.warn)
        self.assertIn("5 s", line)
        self.assertNotIn("IPv4Address", line)
        self.assert_no_timers()

    def test_refused_connection_resets_client(self) -> None:
        client = self.connect(DATA_MAGIC + b"x")
        self.refuse()
        self.reactor.advance(0)
        self.assertTrue(client.aborted)
        self.assertEqual(self.mux.close_counts[DropReason.BACKEND_UNREACHABLE], 1)
        self.assertEqual(len(self.mux), 0)
        self.assert_no_timers()

    def test_failure_log_is_rate_limited_with_count(self) -> None:
        for _ in range(3):
            self.connect(DATA_MAGIC)
            self.refuse()
        self.assertIn(" 1 connection", self.line("unreachable"))
        self.clear_log()
        self.reactor.advance(SUMMARY_INTERVAL_SECS - 1)
        self.connect(DATA_MAGIC)
        self.refuse()
        self.assertEqual(self.lines(LogLevel.warn), [])
        self.reactor.advance(1)
        self.connect(DATA_MAGIC)
        self.refuse()
        self.assertIn(" 4 connections", self.line("unreachable"))
        self.assertEqual(self.mux.close_counts[DropReason.BACKEND_UNREACHABLE], 5)

    def test_client_disconnect_cancels_attempt_silently(self) -> None:
        for reason in (ConnectionDone(), ConnectionLost()):
            client = self.connect(DATA_MAGIC)
            client.lose(reason)
            self.assertTrue(self.stopped())
            del client
        self.reactor.advance(10)
        self.assert_silent()
        self.assertEqual(self.mux.close_counts[DropReason.BACKEND_UNREACHABLE], 0)
        self.assertEqual(len(self.mux), 0)
        self.assert_no_timers()

    def test_shutdown_cancels_attempt_silently(self) -> None:
        client = self.connect(DATA_MAGIC)
        done = self.mux.close_all()
        self.reactor.advance(0)
        self.assertTrue(client.lost)
        self.assertTrue(self.stopped())
        self.assertTrue(done.called)
        del client
        self.assert_silent()


class DescriptorTests(ForwardTestCase):
    def setUp(self) -> None:
        super().setUp()
        self.build(capacity=4)

    def test_both_descriptors_are_counted_and_released(self) -> None:
        first = self.connect(DATA_MAGIC)
        backend = self.accept_backend()
        self.assertTrue(self.port.accepting)
        second = self.connect(DATA_MAGIC)
        self.accept_backend()
        self.assertFalse(self.port.accepting)
        backend.lose(ConnectionDone())
        self.reactor.advance(0)
        self.assertTrue(first.lost)
        self.assertTrue(self.port.accepting)
        second.lose(ConnectionDone())
        self.reactor.advance(0)
        # All four descriptors are free again.
        self.connect(DATA_MAGIC)
        self.accept_backend()
        self.assertTrue(self.port.accepting)
        self.connect()
        self.assertTrue(self.port.accepting)
        self.connect()
        self.assertFalse(self.port.accepting)

    def test_attempt_holds_its_descriptor_from_the_start(self) -> None:
        for _ in range(2):
            self.connect(DATA_MAGIC)
        self.assertFalse(self.port.accepting)

    def test_failed_attempt_releases_descriptor(self) -> None:
        for _ in range(2):
            self.connect(DATA_MAGIC)
        for attempt in range(2):
            self.refuse(attempt)
        self.reactor.advance(0)
        for _ in range(3):
            self.connect()
        self.assertTrue(self.port.accepting)
        self.connect()
        self.assertFalse(self.port.accepting)


class ClosingTests(ForwardTestCase):
    def test_shutdown_removes_error_monitor(self) -> None:
        self.assertEqual(len(self.reactor.getReaders()), 1)
        self.connect(DATA_MAGIC)
        self.accept_backend()
        self.mux.close_all()
        self.reactor.advance(3)
        self.assertEqual(len(self.reactor.getReaders()), 0)


class RoundTests(ForwardTestCase):
    def test_abort_all_resets_established_and_connecting_clients(self) -> None:
        first, second = self.connect(DATA_MAGIC), self.connect(DATA_MAGIC)
        backend = self.accept_backend(0)
        channel = self.mux.routes[DATA_MAGIC]
        assert isinstance(channel, ForwardFactory)
        channel.abort_all()
        self.assertTrue(first.aborted and backend.aborted and second.aborted)
        self.reactor.advance(0)
        third = self.connect(DATA_MAGIC)
        self.assertFalse(third.aborted)


class IdleTests(ForwardTestCase):
    def test_client_sending_only_magic_is_reset_after_300_s(self) -> None:
        client = self.connect(DATA_MAGIC)
        backend = self.accept_backend()
        self.reactor.advance(299)
        self.assertFalse(client.aborted)
        self.reactor.advance(1)
        self.reactor.advance(0)
        self.assertTrue(client.aborted and backend.aborted)
        self.line("no data", "within 300 s")
        self.assertEqual(self.mux.close_counts[DropReason.IDLE_FORWARD], 1)

    def test_data_in_either_direction_cancels_idle_timeout(self) -> None:
        for early, late, reply in ((b"x", b"", b""), (b"", b"x", b""), (b"", b"", b"x")):
            client = self.connect(DATA_MAGIC + early)
            backend = self.accept_backend()
            if late:
                client.protocol.dataReceived(late)
            if reply:
                backend.protocol.dataReceived(reply)
            self.reactor.advance(10_000)
            self.reactor.advance(0)
            self.assertFalse(client.aborted or backend.aborted)


class ConnectionLimitTests(ForwardTestCase):
    def test_connections_are_limited_per_address(self) -> None:
        self.build(capacity=768)
        conns = [self.connect(DATA_MAGIC) for _ in range(80)]
        self.reactor.advance(0)
        self.assertEqual(sum(conn.aborted for conn in conns), 80 - 72)
        self.assertEqual(self.mux.close_counts[DropReason.CHANNEL_FULL], 80 - 72)
        self.line("144 connections", "data channel")
        for conn in conns:
            if not conn.lost:
                conn.lose(ConnectionDone())
        self.assertFalse(self.connect(DATA_MAGIC).aborted)
