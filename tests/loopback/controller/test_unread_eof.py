"""The controller checks for unread EOFs before it admits a host or forms a world."""

from __future__ import annotations

import socket

from twisted.internet.interfaces import ISystemHandle
from twisted.internet.protocol import Factory, Protocol
from twisted.internet.ssl import CertificateOptions
from twisted.internet.task import Clock
from twisted.protocols.tls import TLSMemoryBIOFactory
from zope.interface import directlyProvides

from flodl_tw.core.wire.messages import Accept
from flodl_tw.net import sockets
from flodl_tw.testing import ClockedController, FakeDial
from tests.support.in_memory import InMemoryTestCase, window
from tests.unit.agent.links import LinkTransport


class UnreadEofTests(InMemoryTestCase):
    def join_and_disconnect(self, clocked: ClockedController, host: str, address: str) -> FakeDial:
        """Join a host whose socket has an EOF that the reactor has not read yet."""
        connection = clocked.dial(address)
        near, far = socket.socketpair()
        self.addCleanup(near.close)
        far.close()
        directlyProvides(connection.transport, ISystemHandle)
        connection.transport.getHandle = lambda: near
        self.assertIsInstance(connection.join(host=host), Accept)
        return connection

    def test_disconnected_host_does_not_form_world(self) -> None:
        clocked = ClockedController(window(target_ranks=1))
        self.join_and_disconnect(clocked, "a", "10.0.0.1")
        clocked.turn()
        self.assertEqual((clocked.state()["phase"], clocked.state()["joined_ranks"]), ("waiting", 0))
        self.assertIn("closed", self.line("'a' left"))

    def test_reconnect_is_not_rejected_as_duplicate(self) -> None:
        clocked = ClockedController(window(target_ranks=2))
        self.join_and_disconnect(clocked, "a", "10.0.0.1")
        self.assertIsInstance(clocked.dial().join(host="a"), Accept)
        clocked.turn()
        self.assertEqual((clocked.state()["phase"], clocked.state()["joined_ranks"]), ("waiting", 1))

    def test_disconnected_host_does_not_close_window_for_others(self) -> None:
        clocked = ClockedController(window(target_ranks=1))
        self.join_and_disconnect(clocked, "a", "10.0.0.1")
        self.assertIsInstance(clocked.dial("10.0.0.2").join(host="b"), Accept)
        clocked.turn()
        self.assertEqual([member["host"] for member in clocked.state()["members"]], ["b"])
        self.assertEqual(clocked.state()["phase"], "training")

    def test_has_hung_up_is_false_until_socket_closes(self) -> None:
        near, far, transport = self.connected()
        self.assertFalse(sockets.has_hung_up(transport))
        far.send(b"x")
        self.assertFalse(sockets.has_hung_up(transport))
        near.close()
        self.assertTrue(sockets.has_hung_up(transport))

    def test_eof_is_detected_behind_unread_tls_record(self) -> None:
        _, far, transport = self.connected()
        encrypted = TLSMemoryBIOFactory(CertificateOptions(), True, Factory.forProtocol(Protocol)).buildProtocol(None)
        encrypted.transport = transport
        self.assertFalse(sockets.has_hung_up(encrypted))
        far.send(b"its last record")
        self.assertFalse(sockets.has_hung_up(encrypted))
        far.close()
        self.assertTrue(sockets.has_hung_up(encrypted))

    def connected(self) -> tuple[socket.socket, socket.socket, LinkTransport]:
        """Return a socket pair and a transport for its first socket."""
        near, far = socket.socketpair()
        self.addCleanup(near.close)
        self.addCleanup(far.close)
        transport = LinkTransport(Clock(), None)
        transport.handle.close()
        transport.handle = near
        directlyProvides(transport, ISystemHandle)
        return near, far, transport

    def test_closed_transport_has_no_socket(self) -> None:
        class Closed(LinkTransport):
            def getHandle(self) -> object:
                # Twisted deletes the attribute when the connection closes.
                raise AttributeError("'Transport' object has no attribute 'socket'")

        transport = self.connected()[-1]
        transport.__class__ = Closed
        self.assertFalse(sockets.has_hung_up(transport))
        self.assertIsNone(sockets.get_tcp_socket(transport))
