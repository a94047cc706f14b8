"""Mutated, fragmented and reset TLS connections."""

from __future__ import annotations

import contextlib
import ssl
import tempfile
from pathlib import Path

from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from flodl_tw.core.tls import RANK_ALPN, ServerTls
from flodl_tw.testing import ClockedController, FakeDial
from tests.support.certificates import self_signed, write_pair
from tests.support.in_memory import InMemoryTestCase
from tests.unit.hostile import corpus
from tests.unit.hostile.port_requests import REQUESTS, RUN

GET = b"GET /healthz HTTP/1.1\r\nHost: localhost\r\n\r\n"
BROKEN = b"\x17\x03\x03\x00\x20" + b"z" * 32
"""A record that fails authentication."""
ALERT = b"\x15\x03\x03\x00\x02\x02\x28"


class TlsClient:
    """An in-memory TLS client whose records the test sends explicitly."""

    def __init__(self, fixture: ClockedController, *, is_rank: bool = False, is_tls12: bool = False) -> None:
        self.fixture = fixture
        self.connection: FakeDial = fixture.dial()
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
        if is_rank:
            context.set_alpn_protocols([RANK_ALPN])
        if is_tls12:
            context.maximum_version = ssl.TLSVersion.TLSv1_2
        self._incoming, self._outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
        self._tls = context.wrap_bio(self._incoming, self._outgoing)

    def hello(self) -> bytes:
        """Advance the handshake and return the bytes to send."""
        with contextlib.suppress(ssl.SSLWantReadError):
            self._tls.do_handshake()
        return self._outgoing.read()

    def handshake(self) -> bytes:
        """Process the server's records and return the bytes to send."""
        self._incoming.write(self.connection.received())
        return self.hello()

    def encrypt(self, data: bytes) -> bytes:
        self._tls.write(data)
        return self._outgoing.read()


class TlsPortTests(InMemoryTestCase):
    def setUp(self) -> None:
        super().setUp()
        with tempfile.TemporaryDirectory() as directory:
            pair = write_pair(Path(directory), "here", self_signed())
            self.fixture = ClockedController(RUN, native_rendezvous=True, tls=ServerTls(*pair))

    def send_after_request(self, data: bytes, *, is_tls12: bool = False) -> None:
        """Send the end of the handshake, a request and ``data`` in one segment."""
        client = TlsClient(self.fixture, is_tls12=is_tls12)
        client.connection.send(client.hello())
        self.fixture.turn()
        last = client.handshake()
        if is_tls12:
            # TLS 1.2 needs another round trip.
            client.connection.send(last)
            last = client.handshake()
        client.connection.send(last + client.encrypt(GET) + data)
        self.fixture.turn()
        self.assertTrue(client.connection.closed)

    def test_request_and_corrupt_record_in_one_segment(self) -> None:
        for is_tls12 in (False, True):
            for end in (BROKEN, ALERT):
                self.send_after_request(end, is_tls12=is_tls12)
                self.assertEqual(self.flushLoggedErrors(), [])

    def test_reset_after_fragmented_rank_client_hello(self) -> None:
        client = TlsClient(self.fixture, is_rank=True)
        hello = client.hello()
        client.connection.send(hello[:60])
        client.connection.send(hello[60:])
        client.connection.reset()
        self.fixture.turn()
        self.assertEqual(self.flushLoggedErrors(), [])

    def test_mutated_input_logs_no_error_and_leaks_no_connection(self) -> None:
        @settings(deadline=None, database=None, suppress_health_check=list(HealthCheck))
        @given(
            corpus.mutated(REQUESTS),
            st.sampled_from((b"", BROKEN, ALERT, b"GET / HTTP/1.0\r\n\r\n")),
            st.integers(1, 2000),
            st.sets(st.integers(0, 9)),
            st.sampled_from((None, 0, 1, 2, 3, 5, 8)),
            st.booleans(),
            st.booleans(),
        )
        def check(
            data: bytes, noise: bytes, size: int, turns: set[int], reset: int | None, is_rank: bool, is_tls12: bool
        ) -> None:
            client = TlsClient(self.fixture, is_rank=is_rank, is_tls12=is_tls12)
            connection, sent = client.connection, 0

            def send(data: bytes) -> None:
                nonlocal sent
                for at in range(0, len(data), size):
                    connection.send(data[at : at + size])
                    if sent in turns:
                        self.fixture.turn()
                    if sent == reset:
                        connection.reset()
                    sent += 1

            with contextlib.suppress(ssl.SSLError):
                send(client.hello())
                self.fixture.turn()
                send(client.handshake())
                last = client.handshake()
                send(last + client.encrypt(data) + noise)
            self.fixture.turn()
            if not connection.closed:
                connection.transport.lose(ssl.SSLError())
            self.fixture.clock.advance(60)
            self.fixture.turn()
            self.assertEqual(self.flushLoggedErrors(), [])
            self.assertEqual((len(self.fixture.front), len(self.fixture.front.pending)), (0, 0))
            self.clear_log()

        check()
