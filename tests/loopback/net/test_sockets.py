"""Socket options as the kernel applies them."""

from __future__ import annotations

import socket
import unittest
from contextlib import suppress
from unittest import mock

from twisted.internet import tcp
from twisted.internet.protocol import Protocol

from flodl_tw.config.socket_options import TCP_USER_TIMEOUT
from flodl_tw.limits import Limits
from flodl_tw.net import sockets


class ListenTests(unittest.TestCase):
    def test_wildcard_falls_back_to_ipv4(self) -> None:
        with mock.patch("flodl_tw.net.sockets.has_ipv6", return_value=False):
            bound = sockets.listen("", 0, Limits())
        self.addCleanup(bound.close)
        self.assertEqual(bound.family, socket.AF_INET)
        self.assertIn("(IPv4 only)", sockets.format_binding(bound))
        self.assertFalse(sockets.is_bound_to_loopback(bound))

    def test_connections_inherit_listener_options(self) -> None:
        limits = Limits()
        bound = sockets.listen("127.0.0.1", 0, limits)
        self.addCleanup(bound.close)
        client = socket.create_connection(bound.getsockname())
        self.addCleanup(client.close)
        bound.setblocking(True)
        accepted, _ = bound.accept()
        self.addCleanup(accepted.close)
        for level, option, value in (
            (socket.IPPROTO_TCP, socket.TCP_NODELAY, 1),
            (socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1),
            (socket.IPPROTO_TCP, TCP_USER_TIMEOUT, limits.write_stall * 1000),
            (socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, limits.keepalive_idle),
            (socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, limits.keepalive_interval),
            (socket.IPPROTO_TCP, socket.TCP_KEEPCNT, 3),
        ):
            with self.subTest(option=option):
                self.assertEqual(accepted.getsockopt(level, option), value)

    def test_local_peer_is_detected_by_address(self) -> None:
        for local, peer, is_local in (
            ("127.0.0.1", "127.0.0.7", True),
            ("::1", "::1", True),
            ("10.0.0.5", "10.0.0.5", True),
            ("10.0.0.5", "10.0.0.6", False),
            ("2001:db8::5", "2001:db8::6", False),
        ):
            sock = mock.Mock(family=socket.AF_INET6 if ":" in local else socket.AF_INET)
            sock.getsockname.return_value, sock.getpeername.return_value = (local, 1), (peer, 2)
            with self.subTest(local=local, peer=peer):
                self.assertIs(sockets.has_local_peer(sock), is_local)
        for end in socket.socketpair():
            self.addCleanup(end.close)
            self.assertTrue(sockets.has_local_peer(end))

    def test_unsent_bytes_are_limited_for_a_stalled_peer(self) -> None:
        listener = socket.create_server(("127.0.0.1", 0))
        self.addCleanup(listener.close)
        sent = []
        for tune in (lambda transport: None, sockets.limit_unsent_bytes):
            client = socket.socket()
            self.addCleanup(client.close)
            client.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
            client.connect(listener.getsockname())
            accepted = tcp.Server(listener.accept()[0], Protocol(), ("127.0.0.1", 1), None, 0, mock.Mock())
            self.addCleanup(accepted.socket.close)
            accepted.socket.setblocking(False)
            tune(accepted)
            sent.append(0)
            with suppress(BlockingIOError):
                while sent[-1] < 1 << 24:
                    sent[-1] += accepted.socket.send(bytes(1 << 16))
        self.assertGreater(sent[0], 1 << 20)
        self.assertLess(sent[1], 1 << 18)

    def test_huge_timeout_scale_is_clamped(self) -> None:
        bound = sockets.listen("127.0.0.1", 0, Limits.at(1.7976931348623157e308))
        self.addCleanup(bound.close)
        self.assertEqual(bound.getsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE), 32767)
        self.assertEqual(bound.getsockopt(socket.IPPROTO_TCP, TCP_USER_TIMEOUT), (1 << 31) - 1)
