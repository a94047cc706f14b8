"""The TLS transport, with client and server in memory."""

from __future__ import annotations

import ssl
import tempfile
import unittest
from pathlib import Path
from typing import Any

from twisted.internet.error import ConnectionDone, ConnectionLost
from twisted.internet.interfaces import IPushProducer
from twisted.internet.protocol import Factory, Protocol
from twisted.internet.testing import StringTransport
from twisted.protocols.policies import WrappingFactory
from twisted.python.failure import Failure
from zope.interface import directlyProvides, implementer

from flodl_tw.core.tls import ServerTls, describe_tls_error
from flodl_tw.net.sockets import is_encrypted
from flodl_tw.net.tls_context import ServerIdentity
from flodl_tw.net.tls_transport import TlsStream
from tests.support.certificates import self_signed, write_pair

BIG = bytes(range(256)) * 130
"""Spans several TLS records."""


class RecordingProtocol(Protocol):
    def __init__(self) -> None:
        self.received = b""
        self.reads = 0
        self.reason: Failure | None = None

    def dataReceived(self, data: bytes) -> None:
        self.received += data
        self.reads += 1

    def connectionLost(self, reason: Failure) -> None:  # type: ignore[override]
        self.reason = reason


@implementer(IPushProducer)
class Producer:
    def __init__(self) -> None:
        self.calls: list[str] = []

    def pauseProducing(self) -> None:
        self.calls.append("pause")

    def resumeProducing(self) -> None:
        self.calls.append("resume")

    def stopProducing(self) -> None:
        self.calls.append("stop")


class StreamTests(unittest.TestCase):
    def setUp(self) -> None:
        with tempfile.TemporaryDirectory() as directory:
            self.identity = ServerIdentity(ServerTls(*write_pair(Path(directory), "here", self_signed())))
        self.context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        self.context.check_hostname = False
        self.context.verify_mode = ssl.CERT_NONE
        factory: Any = WrappingFactory(Factory())
        self.server_app, self.client_app = RecordingProtocol(), RecordingProtocol()
        self.server = TlsStream(factory, self.server_app, self.identity.wrap_bio)
        self.client = TlsStream(factory, self.client_app, self.context.wrap_bio)
        for stream in (self.server, self.client):
            stream.makeConnection(StringTransport())

    def pump(self, piece: int = 1 << 20) -> None:
        """Deliver pending data in both directions, ``piece`` bytes at a time."""
        moved = True
        while moved:
            moved = False
            for sender, receiver in ((self.client, self.server), (self.server, self.client)):
                transport: Any = sender.transport
                data = transport.value()
                transport.clear()
                for start in range(0, len(data), piece):
                    moved = True
                    receiver.dataReceived(data[start : start + piece])

    def test_fragmented_stream_round_trips(self) -> None:
        for piece in (1 << 20, 16384, 1000, 7, 1):
            self.setUp()
            # Just over one 16 KiB record is enough for the smallest pieces.
            data = BIG if piece > 7 else BIG[:16400]
            self.client.write(data)
            self.pump(piece)
            self.server.writeSequence([data[:5], b"", data[5:]])
            self.pump(piece)
            self.assertTrue(self.server_app.received == data, piece)
            self.assertTrue(self.client_app.received == data, piece)

    def test_stream_is_reported_as_encrypted(self) -> None:
        directlyProvides(self.server.transport, IPushProducer)
        self.assertTrue(is_encrypted(self.server))

    def test_records_in_one_segment_are_delivered_together(self) -> None:
        self.pump()
        for _ in range(3):
            self.client.write(b"abc")
        self.pump()
        self.assertEqual((self.server_app.received, self.server_app.reads), (b"abcabcabc", 1))

    def test_close_flushes_data_and_is_clean(self) -> None:
        self.client.write(BIG)
        self.client.loseConnection()
        self.client.write(b"too late")
        self.pump()
        self.assertTrue(self.server_app.received == BIG)
        for stream, reason in ((self.client, ConnectionDone()), (self.server, ConnectionLost())):
            transport: Any = stream.transport
            self.assertTrue(transport.disconnecting)
            # The server's close_notify hits a closed socket.
            stream.connectionLost(Failure(reason))
        for end in (self.server_app, self.client_app):
            assert end.reason is not None
            end.reason.trap(ConnectionDone)

    def test_eof_without_close_notify_is_connection_lost(self) -> None:
        self.pump()
        self.server.connectionLost(Failure(ConnectionDone()))
        assert self.server_app.reason is not None
        self.server_app.reason.trap(ConnectionLost)

    def test_plaintext_closes_stream_with_reason(self) -> None:
        self.pump()
        self.server.dataReceived(b"GET / HTTP/1.0\r\n\r\n")
        self.server.connectionLost(Failure(ConnectionDone()))
        assert self.server_app.reason is not None
        self.assertIn("not use TLS", describe_tls_error(self.server_app.reason.value))
        self.assertEqual(self.server_app.received, b"")

    def test_producer_waits_for_handshake_and_delays_close(self) -> None:
        producer = Producer()
        self.client.registerProducer(producer, True)
        self.client.write(b"first")
        self.assertEqual(producer.calls, ["pause"])
        self.client.loseConnection()
        self.pump()
        self.assertEqual((producer.calls, self.server_app.received), (["pause", "resume"], b"first"))
        self.client.write(b", last")
        self.client.unregisterProducer()
        self.pump()
        self.assertEqual(self.server_app.received, b"first, last")
        transport: Any = self.client.transport
        self.assertTrue(transport.disconnecting)
