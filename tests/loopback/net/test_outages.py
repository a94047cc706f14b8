"""The kernel's account of a real connection, and the socket options with which connections outlast an outage."""

from __future__ import annotations

import socket
import struct
import sys
from dataclasses import replace
from unittest import mock

from twisted.internet.address import IPv4Address
from twisted.internet.interfaces import ISystemHandle
from twisted.internet.task import Clock
from twisted.internet.testing import MemoryReactorClock, StringTransport
from zope.interface import directlyProvides

from flodl_tw.config.socket_options import TCP_USER_TIMEOUT
from flodl_tw.core.outage import TcpStatus
from flodl_tw.core.run.settings import RoundSettings
from flodl_tw.limits import Limits
from flodl_tw.net import sockets
from flodl_tw.net.tunnel import ControllerSide, Tunnel
from flodl_tw.testing import ClockedController, FakeTransport
from flodl_tw.util.platform import is_gvisor
from tests.loopback.process import LOOPBACK, WAIT, until
from tests.support.in_memory import InMemoryTestCase
from tests.unit.channels.store_channel import store_settings
from tests.unit.core.store.queries import HELLO

OLD_KEEPALIVE = (10, 5, 3)
TCP_INFO_FIELDS = ("rto", "ato", "snd_mss", "rcv_mss", "unacked", "sacked", "lost", "retrans", "fackets")
TCP_INFO_FIELDS += ("last_data_sent", "last_ack_sent", "last_data_recv", "last_ack_recv", "pmtu")
"""The first 32-bit fields of Linux's ``struct tcp_info``. Eight bytes precede them."""


def attach(transport, sock):
    directlyProvides(transport, ISystemHandle)
    transport.getHandle = lambda: sock
    return transport


def read_keepalive(sock):
    """Return the idle time, the interval and the number of the keepalive probes."""
    options = (socket.TCP_KEEPIDLE, socket.TCP_KEEPINTVL, socket.TCP_KEEPCNT)
    return tuple(sock.getsockopt(socket.IPPROTO_TCP, option) for option in options)


def read_timeout_ms(sock):
    return sock.getsockopt(socket.IPPROTO_TCP, TCP_USER_TIMEOUT)


class ConnectionTestCase(InMemoryTestCase):
    def connect(self):
        """Return the controller's end of a new connection, with the listener's options, and the other end."""
        with sockets.listen(LOOPBACK, 0, Limits()) as listener:
            listener.settimeout(WAIT)
            far = socket.create_connection(listener.getsockname(), WAIT)
            self.addCleanup(far.close)
            near, _ = listener.accept()
        self.addCleanup(near.close)
        return near, far

    def assert_outlasts(self, sock, outage_secs):
        """Assert that an idle connection stays open for as long as the control connection may."""
        _, interval, count = read_keepalive(sock)
        self.assertTrue(sock.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE))
        self.assertEqual(read_timeout_ms(sock), 0)
        self.assertGreaterEqual(interval * count, outage_secs + 120)


class StatusTests(ConnectionTestCase):
    def setUp(self) -> None:
        super().setUp()
        self.near, self.far = self.connect()
        self.transport = attach(StringTransport(), self.near)

    def read_status(self):
        return sockets.read_tcp_status(self.transport)

    def test_times_grow_until_the_peer_acknowledges_new_data(self) -> None:
        if is_gvisor():
            self.skipTest("gVisor does not report these times")
        self.assertTrue(sockets.can_detect_outages(self.transport))
        self.near.send(b"x")
        idle = until(lambda: min((status := self.read_status())[2:]) > 0.05 and status, "the times to grow")
        self.assertFalse(idle.is_unanswered or idle.is_backing_off)

        def is_refreshed():
            self.near.send(b"x")
            return max(self.read_status()[2:]) < idle.quiet_secs

        until(is_refreshed, "an acknowledgment")

    def test_fields_are_read_from_their_places_in_tcp_info(self) -> None:
        times = {"last_data_sent": 1500, "last_ack_recv": 12_250}
        words = b"".join(times.get(name, 99_999).to_bytes(4, sys.byteorder) for name in TCP_INFO_FIELDS)
        for retransmits, probes, backoff, expected in (
            (0, 0, 0, (False, False)),
            (0, 2, 0, (True, False)),
            (3, 0, 0, (True, True)),
            (3, 0, 3, (True, True)),
            (0, 0, 3, (False, True)),
        ):
            info = struct.pack("8B", 1, 4, retransmits, probes, backoff, 7, 7, 7) + words
            sock = mock.Mock(getsockopt=lambda level, option, size, info=info: info[:size])
            with self.subTest(info=info[:5]), mock.patch.object(sockets, "get_tcp_socket", return_value=sock):
                self.assertEqual(self.read_status(), TcpStatus(*expected, quiet_secs=12.25, sent_secs=1.5))

    def test_data_is_contact_even_if_the_kernel_records_no_acknowledgment(self) -> None:
        times = {"last_data_recv": 250}
        words = b"".join(times.get(name, 99_999).to_bytes(4, sys.byteorder) for name in TCP_INFO_FIELDS)
        sock = mock.Mock(getsockopt=lambda level, option, size: (bytes(8) + words)[:size])
        with mock.patch.object(sockets, "get_tcp_socket", return_value=sock):
            self.assertEqual(self.read_status().quiet_secs, 0.25)

    def test_truncated_tcp_info_has_no_status(self) -> None:
        sock = mock.Mock(getsockopt=lambda level, option, size: bytes(8))
        with mock.patch.object(sockets, "get_tcp_socket", return_value=sock):
            self.assertIsNone(self.read_status())

    def test_closed_socket_has_no_status(self) -> None:
        self.near.close()
        self.assertIsNone(self.read_status())

    def test_unix_socket_cannot_show_an_outage(self) -> None:
        near, far = socket.socketpair()
        with near, far:
            transport = attach(StringTransport(), near)
            self.assertEqual((sockets.read_tcp_status(transport), sockets.can_detect_outages(transport)), (None, False))


class OptionTests(ConnectionTestCase):
    def test_control_connection_gets_its_probes_and_its_timeout(self) -> None:
        _, far = self.connect()
        transport = attach(StringTransport(), far)
        sockets.set_keepalive(transport, 1, 2)
        sockets.set_timeout(transport, 430)
        self.assertTrue(far.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE))
        self.assertEqual((read_keepalive(far)[:2], read_timeout_ms(far)), ((1, 2), 430_000))

    def test_longest_timeout_stays_within_the_kernels_ranges(self) -> None:
        near, _ = self.connect()
        transport = attach(StringTransport(), near)
        year = 366 * 24 * 3600
        sockets.set_keepalive(transport, year, year)
        sockets.set_timeout(transport, year)
        sockets.outlast_outages(transport, year)
        self.assertEqual((read_keepalive(near), read_timeout_ms(near)), ((32767, 32767, 127), 2**31 - 1))

    def open_store_connection(self, rounds):
        harness = ClockedController(replace(store_settings(target_ranks=1), rounds=rounds))
        harness.dial().join(host="a")
        harness.turn()
        rank = harness.dial()
        near, _ = self.connect()
        attach(rank.transport, near)
        rank.send(HELLO)
        self.assertFalse(rank.transport.disconnecting)
        return near

    def open_tunnel_connection(self, outage_secs):
        tunnel = Tunnel(MemoryReactorClock(), mock.Mock(), Limits(), self.fail)
        tunnel.outage_secs = outage_secs
        _, far = self.connect()
        transport = FakeTransport(Clock(), IPv4Address("TCP", *far.getpeername()), reads=True)
        ControllerSide(tunnel).makeConnection(attach(transport, far))
        return far

    def test_store_connection_outlasts_the_outage(self) -> None:
        for secs in (25, 300, 86_400):
            with self.subTest(secs=secs):
                self.assert_outlasts(self.open_store_connection(RoundSettings(outage_secs=secs)), secs)

    def test_tunnel_outlasts_the_outage(self) -> None:
        for secs in (25, 300, 86_400):
            with self.subTest(secs=secs):
                self.assert_outlasts(self.open_tunnel_connection(secs), secs)

    def test_keepalive_is_unchanged_without_an_outage_timeout(self) -> None:
        connections = self.open_store_connection(RoundSettings(outage_secs=0)), self.open_tunnel_connection(0)
        self.assertEqual(list(map(read_keepalive, connections)), [OLD_KEEPALIVE] * 2)
