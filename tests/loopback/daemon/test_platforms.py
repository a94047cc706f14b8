"""Behavior on macOS, on gVisor, under socket activation and without optional system calls."""

from __future__ import annotations

import errno
import os
import socket
import subprocess
import sys
import unittest
from unittest import mock

from twisted.internet.epollreactor import EPollReactor
from twisted.internet.protocol import Protocol
from twisted.internet.task import Clock

from flodl_tw.agent.warm.reports import RankReport
from flodl_tw.agent.warm.starter import WarmStarter
from flodl_tw.forwarding.splice_loop import can_splice
from flodl_tw.forwarding.splice_proxy import SpliceContext
from flodl_tw.limits import MAX_UNSENT, Limits
from flodl_tw.net import sockets
from flodl_tw.net.transports import create_transport_class
from flodl_tw.util.platform import GVISOR_VERSION
from tests.loopback.process import WAIT

UNAVAILABLE = (AttributeError(), OSError(errno.ENOSYS, "not implemented"))
"""The errors for a function that Python's build lacks, and for one that the kernel lacks."""
AS_MACOS = """
import select, sys
sys.platform = "darwin"
del select.epoll
from flodl_tw.cli.main import main
sys.exit(main())
"""
WITHOUT_EPOLL = """
import select, sys, urllib.request  # On macOS, the last one needs a module that Linux lacks.
sys.platform = "darwin"
del select.epoll
"""
PREPARE_REACTOR = """
from flodl_tw.cli.terminal import prepare_reactor
reactor = prepare_reactor()
print(type(reactor).__name__, type(getattr(reactor, "_poller", None)).__name__)
"""


class PlatformTests(unittest.TestCase):
    def test_macos_prints_one_line(self) -> None:
        for argv in (["run", "-n", "1", "--", "true"], ["controller", "--interface=127.0.0.1", "--port=0"]):
            command = [sys.executable, "-c", AS_MACOS, *argv]
            result = subprocess.run(command, capture_output=True, text=True, timeout=WAIT, check=False)
            self.assertRegex(result.stderr, r"\A.*macOS: only Linux is supported.*\n\Z")
            self.assertEqual(result.returncode, 2)

    def prepare_reactor(self, setup: str) -> list[str]:
        return subprocess.check_output([sys.executable, "-c", setup + PREPARE_REACTOR], text=True, timeout=WAIT).split()

    def test_commands_drop_stale_events(self) -> None:
        self.assertEqual(self.prepare_reactor(""), ["EPollReactor", "_FilteringPoller"])

    def test_commands_get_a_reactor_on_macos(self) -> None:
        self.assertEqual(self.prepare_reactor(WITHOUT_EPOLL), ["SelectReactor", "NoneType"])

    def test_gvisor_does_not_splice(self) -> None:
        with mock.patch("os.uname", return_value=mock.Mock(version=GVISOR_VERSION)):
            self.assertIsNone(SpliceContext.for_reactor(mock.Mock(), mock.Mock(spec=EPollReactor)))

    def test_socket_that_inherited_no_keepalive_is_tuned(self) -> None:
        listener = self.enterContext(socket.create_server(("127.0.0.1", 0)))
        self.enterContext(socket.create_connection(listener.getsockname()))
        accepted, peer = listener.accept()
        self.enterContext(accepted)
        create_transport_class(Limits(), has_keepalive=True)(accepted, Protocol(), peer, mock.Mock(), 0, mock.Mock())
        self.assertEqual(accepted.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE), 1)
        self.assertEqual(accepted.getsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE), Limits().keepalive_idle)


class OptionalCallTests(unittest.TestCase):
    def test_splice_is_used_only_if_available(self) -> None:
        self.assertEqual(can_splice(), hasattr(os, "splice"))
        for name in ("os.splice", "os.eventfd"):
            for error in UNAVAILABLE:
                with self.subTest(name), mock.patch(name, side_effect=error, create=True):
                    self.assertIsNone(SpliceContext.for_reactor(mock.Mock(), mock.Mock(spec=EPollReactor)))

    def test_report_without_memfd_is_private_and_unnamed(self) -> None:
        for error in UNAVAILABLE:
            with mock.patch("os.memfd_create", side_effect=error, create=True):
                report = RankReport()
            self.addCleanup(report.close)
            with open(report.path, "a") as file:
                file.write("('torch', {'A': '1'})\n")
            report.read()
            self.assertEqual(report.changes, {"torch": {"A": "1"}})
            status = os.stat(report.path)
            self.assertEqual((status.st_nlink, status.st_mode & 0o077), (0, 0))

    def test_unsent_limit_is_set_if_the_socket_supports_it(self) -> None:
        tcp = self.enterContext(socket.socket())
        for sock in (self.enterContext(socket.socket(socket.AF_UNIX)), tcp):
            with mock.patch.object(sockets, "get_tcp_socket", return_value=sock):
                sockets.limit_unsent_bytes(mock.Mock())
        self.assertEqual(tcp.getsockopt(socket.IPPROTO_TCP, sockets.TCP_NOTSENT_LOWAT), MAX_UNSENT)

    def test_warm_starter_closes_after_a_failed_start(self) -> None:
        starter = WarmStarter(Clock(), mock.Mock(), (), (), mock.Mock())
        with mock.patch("flodl_tw.agent.warm.starter.ForkServer", side_effect=RuntimeError):
            self.assertRaises(RuntimeError, starter.start, {})
        self.assertRaises(StopIteration, starter.close().send, None)
