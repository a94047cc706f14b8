"""Routing of TLS connections, and admission by client certificate."""

import contextlib
import ssl
import tempfile
from pathlib import Path

from twisted.logger import LogLevel

from flodl_tw.core.tls import RANK_ALPN, ServerTls
from flodl_tw.core.wire.messages import Accept
from flodl_tw.testing import ClockedController, make_hello
from tests.support.certificates import issue_certificate, write_pair
from tests.support.in_memory import InMemoryTestCase, window


class TlsClient:
    """An in-memory client that has sent its ClientHello."""

    def __init__(self, harness, *, alpn=None, pair=None):
        self._harness = harness
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.check_hostname = False
        context.verify_mode = ssl.CERT_NONE
        if alpn:
            context.set_alpn_protocols([alpn])
        if pair:
            context.load_cert_chain(*pair)
        self._incoming, self._outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
        self._tls = context.wrap_bio(self._incoming, self._outgoing)
        with contextlib.suppress(ssl.SSLWantReadError):
            self._tls.do_handshake()
        self.hello = self._outgoing.read()
        self.connection = harness.dial()
        self.connection.send(self.hello)

    def join(self, host):
        """Finish the handshake, send a host's hello, and return the reply."""
        self._harness.turn()
        self._incoming.write(self.connection.received())
        self._tls.do_handshake()
        self._tls.write(self.connection.talk.hello(make_hello(host)))
        self.connection.send(self._outgoing.read())
        self._harness.turn()
        self._incoming.write(self.connection.received())
        return self.connection.talk.feed(self._tls.read(1 << 16))[0]


class TlsTestCase(InMemoryTestCase):
    def setUp(self):
        super().setUp()
        self.directory = Path(self.enterContext(tempfile.TemporaryDirectory()))
        self.ca = issue_certificate(None, "ca")

    def issue(self, name):
        return write_pair(self.directory, name, issue_certificate(self.ca, name))

    def start(self, *, verifies_hosts=False):
        client_ca = write_pair(self.directory, "ca", self.ca)[0] if verifies_hosts else None
        return ClockedController(window(min_rank_start=9), tls=ServerTls(*self.issue("head"), client_ca))


class HostCertificateTests(TlsTestCase):
    def test_no_certificate_is_needed_without_a_client_ca(self):
        self.assertIsInstance(TlsClient(self.start()).join("a"), Accept)

    def test_host_without_a_certificate_is_refused(self):
        harness = self.start(verifies_hosts=True)
        for reply in (TlsClient(harness).join("a"), harness.dial().join(host="a")):
            self.assertIn("a client certificate is required", reply.reason)

    def test_certificate_admits_only_the_host_that_it_names(self):
        harness = self.start(verifies_hosts=True)
        pair = self.issue("a")
        self.assertIn("its certificate is for 'a'", TlsClient(harness, pair=pair).join("b").reason)
        self.assertIsInstance(TlsClient(harness, pair=pair).join("a"), Accept)


class DivertTests(TlsTestCase):
    def connect(self, harness, alpn):
        """Return a client, and the data that a previous controller has taken from it."""
        taken = []

        def take(peeker, transport, head):
            taken.append(head)
            return True

        harness.front.divert = take
        client = TlsClient(harness, alpn=alpn)
        harness.turn()
        return client, taken

    def test_rank_is_diverted_before_any_response(self):
        client, taken = self.connect(self.start(), RANK_ALPN)
        self.assertEqual((taken, client.connection.received()), ([client.hello], b""))

    def test_hosts_and_browsers_are_not_diverted(self):
        for alpn in (None, "http/1.1"):
            client, taken = self.connect(self.start(), alpn)
            self.assertEqual(taken, [], alpn)
            self.assertTrue(client.connection.received(), alpn)

    def test_controller_without_a_certificate_diverts_any_tls_connection(self):
        client, taken = self.connect(ClockedController(), None)
        self.assertEqual(taken, [client.hello])


class LogTests(TlsTestCase):
    def test_only_plaintext_from_a_public_address_causes_a_warning(self):
        harness = self.start()
        for address in ("10.0.0.1", "8.8.8.8"):
            harness.dial(address).send(b"GET ")
        self.assertIn("8.8.8.8", self.line("unencrypted connection", level=LogLevel.warn))

    def test_connection_that_is_reset_in_the_queue_gets_no_new_deadline(self):
        harness = self.start()
        TlsClient(harness).connection.reset()
        harness.turn()
        harness.clock.advance(harness.front.limits.peek + 1)
        self.assertNotIn("no channel selected", "".join(self.lines()))
