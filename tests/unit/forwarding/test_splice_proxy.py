"""The splice proxy when descriptors or local ports run out."""

from __future__ import annotations

import errno
import socket
from types import SimpleNamespace
from typing import Any
from unittest import mock

from twisted.internet.testing import MemoryReactorClock

from flodl_tw.core.close_reasons import DropReason, ForwardCloseReason
from flodl_tw.core.wire.framing import DATA_MAGIC
from flodl_tw.forwarding.factory import ForwardFactory
from flodl_tw.forwarding.splice_proxy import SplicedConnection
from flodl_tw.limits import Limits
from flodl_tw.mux.factory import MuxFactory
from tests.support.in_memory import InMemoryTestCase
from tests.support.socket_transport import CLIENT_ADDRESS, SocketTransport


class ResourceExhaustionTests(InMemoryTestCase):
    def assert_aborts(self, create_socket: mock.Mock) -> None:
        """Connect with ``socket.socket`` replaced by the mock, and check the cleanup."""
        reactor = MemoryReactorClock()
        mux = MuxFactory(reactor, Limits())
        channel = ForwardFactory(mux, reactor, "data", ["tcp:10.0.0.1:1", "tcp:10.0.0.2:1"])
        context: Any = mock.Mock()
        module = SimpleNamespace(**{**vars(socket), "socket": create_socket})
        route = mock.Mock(buildProtocol=lambda peeker: SplicedConnection(channel, peeker, context))
        mux.routes = {DATA_MAGIC: route}
        transport = SocketTransport(reactor, CLIENT_ADDRESS)
        self.addCleanup(transport.handle.close)
        peeker = mux.buildProtocol(CLIENT_ADDRESS)
        with (
            mock.patch("flodl_tw.forwarding.splice_proxy.socket", module),
            mock.patch("flodl_tw.forwarding.splice_proxy.detach_socket", return_value=transport.handle),
        ):
            peeker.makeConnection(transport)
            peeker.dataReceived(DATA_MAGIC)
        self.assertEqual(channel.close_counts, {ForwardCloseReason.NO_BACKEND: 1})
        self.assertEqual(mux.close_counts, {DropReason.BACKEND_UNREACHABLE: 1})
        self.assertEqual((channel.open_count, len(mux)), (0, 0))
        self.assertEqual(channel.backends.unreachable(), [])
        context.loop.close.assert_called_once()
        self.line("no descriptor or local port", "data backend")

    def test_descriptor_exhaustion_closes_connection(self) -> None:
        self.assert_aborts(mock.Mock(side_effect=OSError(errno.EMFILE, "")))

    def test_port_exhaustion_closes_connection(self) -> None:
        create_socket = mock.Mock()
        create_socket.return_value.connect_ex.return_value = errno.EADDRNOTAVAIL
        self.assert_aborts(create_socket)
        create_socket.return_value.close.assert_called_once()
