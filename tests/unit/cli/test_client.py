"""Tests for the HTTP client's requests, errors and timeouts."""

from __future__ import annotations

from typing import Any

from treq.client import HTTPClient
from twisted.internet import error
from twisted.internet.defer import Deferred, fail
from twisted.internet.task import Clock
from twisted.internet.testing import MemoryReactorClock, StringTransport
from twisted.python.failure import Failure
from twisted.trial.unittest import SynchronousTestCase
from twisted.web.client import ResponseNeverReceived

from flodl_tw.cli.client import ControllerClient, RequestError, UnreachableError, create_client
from flodl_tw.core.tokens import sign_request
from flodl_tw.core.version import VERSION
from tests.support.in_memory import TOKEN
from tests.support.reactors import ResolvingReactor

OK = b"HTTP/1.1 200 OK\r\n"
HINT_PREFIX = "; check the host"


class PendingRequest:
    def __init__(self, *controller: Any, method: str = "GET", body: object = None) -> None:
        self.reactor = ResolvingReactor()
        self.response: Deferred[tuple[int, bytes]] = create_client(self.reactor, *controller).request(
            method, "/state.json", body
        )

    def connect(self) -> None:
        factory = self.reactor.tcpClients[-1][2]
        self.protocol = factory.buildProtocol(None)
        self.transport = StringTransport()
        self.transport.abortConnection = lambda: self.lose(error.ConnectionAborted())
        self.protocol.makeConnection(self.transport)

    def sent(self) -> bytes:
        # The body is sent over several reactor iterations.
        for _ in range(3):
            self.reactor.advance(0)
        data: bytes = self.transport.value()
        return data

    def receive(self, data: bytes) -> None:
        self.protocol.dataReceived(data)

    def lose(self, reason: Exception) -> None:
        self.protocol.connectionLost(Failure(reason))


class ClientTestCase(SynchronousTestCase):
    address = ("127.0.0.1", 29500)

    def open_request(self, *controller: Any, **options: Any) -> PendingRequest:
        pending = PendingRequest(*(controller or self.address), **options)
        pending.connect()
        return pending

    def get_error(self, pending: PendingRequest) -> str:
        return str(self.failureResultOf(pending.response, RequestError).value)

    def get_unreachable_error(self, pending: PendingRequest) -> str:
        """Return the error message without its hint."""
        text = str(self.failureResultOf(pending.response, UnreachableError).value)
        self.assertTrue(HINT_PREFIX in text, text)
        return text.partition(HINT_PREFIX)[0]


class RequestTests(ClientTestCase):
    def test_request_line_and_headers(self) -> None:
        head, _, body = self.open_request().sent().partition(b"\r\n\r\n")
        first, *headers = head.split(b"\r\n")
        self.assertEqual((first, body), (b"GET /state.json HTTP/1.1", b""))
        self.assertEqual(
            sorted(headers),
            [b"Accept-Encoding: gzip", b"Accept: application/json", b"Connection: close", b"Host: 127.0.0.1:29500"],
        )

    def test_first_request_has_no_credential(self) -> None:
        sent = self.open_request("ctl", 29500, TOKEN, method="POST", body={"a": "ü"}).sent()
        self.assertNotIn(b"Authorization", sent)
        self.assertNotIn(TOKEN.hex().encode(), sent)
        self.assertTrue(sent.endswith(b'\r\n\r\n{"a": "\\u00fc"}'), sent)

    def test_host_header_encoding(self) -> None:
        for host, header in (
            ("ctl", b"ctl:29500"),
            ("10.0.0.7", b"10.0.0.7:29500"),
            ("::1", b"[::1]:29500"),
            ("fe80::1%eth0", b"[fe80::1]:29500"),
            ("bücher.example", b"xn--bcher-kva.example:29500"),
        ):
            self.assertIn(b"\r\nHost: " + header + b"\r\n", self.open_request(host, 29500).sent())

    def test_owner_without_a_credential_may_use_any_name_of_the_machine(self) -> None:
        for token, header in ((None, "localhost:29500"), (TOKEN, "ctl.example:29500")):
            client = create_client(MemoryReactorClock(), "ctl.example", 29500, token)
            self.assertEqual(client._format_host_header("/run.json?wait=1"), header)

    def test_ipv6_zone_is_kept(self) -> None:
        for host in ("::1", "fe80::1%eth0"):
            (attempt,) = PendingRequest(host, 29500).reactor.tcpClients
            self.assertEqual(attempt[:2], (host, 29500))

    def test_invalid_hostname_does_not_connect(self) -> None:
        for host in ("x" * 64, "a..b", ""):
            pending = PendingRequest(host, 29500)
            self.assertEqual(pending.reactor.tcpClients, [])
            self.assertTrue(self.get_unreachable_error(pending))

    def test_one_connection_per_request(self) -> None:
        reactor = MemoryReactorClock()
        client = create_client(reactor, *self.address)
        for count in (1, 2):
            client.request("GET", "/")
            self.assertEqual(len(reactor.tcpClients), count)

    def test_proxy_variable_is_ignored(self) -> None:
        import os

        self.addCleanup(os.environ.pop, "http_proxy", None)
        os.environ["http_proxy"] = "http://127.0.0.1:3128"
        pending = PendingRequest(*self.address)
        self.assertEqual(pending.reactor.tcpClients[0][:2], ("127.0.0.1", 29500))


class SignatureTests(ClientTestCase):
    def refuse(self, pending: PendingRequest, headers: bytes) -> None:
        pending.sent()
        pending.receive(b"HTTP/1.1 403 Forbidden\r\n" + headers + b"Content-Length: 2\r\n\r\n{}")

    def test_refused_request_is_signed_and_repeated_once(self) -> None:
        pending = self.open_request("ctl", 29500, TOKEN, method="POST", body={})
        self.refuse(pending, b"Flodl-Nonce: one\r\n")
        pending.connect()
        signature = sign_request(TOKEN, b"one", b"POST", b"/state.json", b"{}")
        self.assertIn(f"\r\nAuthorization: Flodl-Signature {signature}\r\n".encode(), pending.sent())
        self.assertNotIn(TOKEN.hex().encode(), pending.sent())

        self.refuse(pending, b"Flodl-Nonce: two\r\n")
        self.assertEqual(self.successResultOf(pending.response), (403, b"{}"))

    def test_refusal_without_a_nonce_names_the_release(self) -> None:
        pending = self.open_request("ctl", 29500, TOKEN, method="POST")
        self.refuse(pending, b"")
        self.assertRegex(self.get_error(pending), f"flodl-tw {VERSION}.*earlier release")
        self.assertEqual(len(pending.reactor.tcpClients), 1)


class ResponseTests(ClientTestCase):
    def test_fragmented_response(self) -> None:
        pending = self.open_request()
        for byte in OK + b"Content-Length: 4\r\n\r\n[12]":
            pending.receive(bytes((byte,)))
        self.assertEqual(self.successResultOf(pending.response), (200, b"[12]"))

    def test_early_close_is_reported(self) -> None:
        for before in (b"", b"HTTP/1.1 200", OK + b"Content-Length: 9\r\n\r\n{"):
            for reason in (error.ConnectionDone(), error.ConnectionLost()):
                pending = self.open_request()
                pending.receive(before)
                pending.lose(reason)
                self.assertRegex(self.get_unreachable_error(pending), "127.0.0.1:29500.*closed.*--tls-pin")

    def test_tls_close_suggests_missing_certificate(self) -> None:
        reason = ResponseNeverReceived([Failure(error.ConnectionLost())])
        client = ControllerClient(HTTPClient(FailingAgent(reason)), Clock(), "ctl", 1, tls=True)
        output = str(self.failureResultOf(client.request("GET", "/"), UnreachableError).value)
        self.assertIn("--tls-cert", output)

    def test_non_http_response_is_reported(self) -> None:
        for data in (
            b"SSH-2.0-OpenSSH_9.6\r\n",
            b"\xe3\x17\x0d\xf1\r\n",
            OK + b"Content-Length: x\r\n\r\n",
            OK + b"Transfer-Encoding: chunked\r\n\r\nzz\r\n",
        ):
            pending = self.open_request()
            try:
                pending.receive(data)
            except ValueError as broken:
                # A reactor ends a connection whose protocol raises.
                pending.lose(broken)
            else:
                self.assertTrue(pending.transport.disconnecting)
                pending.lose(error.ConnectionDone())
            self.assertRegex(self.get_error(pending), "127.0.0.1:29500.*not HTTP")
            self.flushLoggedErrors()

    def test_a_redirect_is_not_followed(self) -> None:
        pending = self.open_request("ctl", 29500, TOKEN, method="POST")
        pending.receive(b"HTTP/1.1 307 Go\r\nLocation: http://10.9.9.9:1/\r\nContent-Length: 0\r\n\r\n")
        self.assertEqual(self.successResultOf(pending.response)[0], 307)
        self.assertEqual(len(pending.reactor.tcpClients), 1)


class TimeoutTests(ClientTestCase):
    def test_connect_timeout(self) -> None:
        (attempt,) = PendingRequest(*self.address).reactor.tcpClients
        self.assertEqual(attempt[3], 5)

    def test_stalled_lookup_times_out(self) -> None:
        pending = PendingRequest(*self.address)
        pending.reactor.advance(10)
        self.assertIn("10 s", self.get_unreachable_error(pending))

    def test_timeout_suggests_fg_only_on_this_machine(self) -> None:
        for host, is_local in (("127.0.0.1", True), ("localhost", True), ("node-b", False)):
            pending = PendingRequest(host, 29500)
            pending.reactor.advance(10)
            self.assertEqual("run fg" in self.get_unreachable_error(pending), is_local, host)

    def test_response_timeout_includes_connect_time(self) -> None:
        for before in (b"", OK, OK + b"Content-Length: 100\r\n\r\n"):
            pending = PendingRequest(*self.address)
            pending.reactor.advance(4)
            pending.connect()
            pending.receive(before)
            for _ in range(5):
                pending.reactor.advance(1)
                if before:
                    pending.receive(b"x")
                self.assertNoResult(pending.response)
            pending.reactor.advance(1)
            self.assertIn("10 s", self.get_unreachable_error(pending))
            self.assertEqual(pending.reactor.getDelayedCalls(), [])

    def test_response_cancels_timers(self) -> None:
        pending = self.open_request()
        pending.receive(OK + b"Content-Length: 2\r\n\r\n{}")
        self.successResultOf(pending.response)
        pending.lose(error.ConnectionDone())
        self.assertEqual(pending.reactor.getDelayedCalls(), [])


class FailingAgent:
    def __init__(self, reason: Exception) -> None:
        self.reason = reason

    def request(self, *request: Any) -> Deferred[Any]:
        return fail(self.reason)


class ReasonTests(ClientTestCase):
    def test_error_descriptions(self) -> None:
        for reason, text in (
            (error.ConnectionRefusedError(111), "connection refused"),
            (error.TimeoutError(), "timed out"),
            (error.DNSLookupError("no results"), "DNS lookup failed: no results"),
            (error.NoRouteError(113), "no route to host"),
            (ResponseNeverReceived([Failure(error.ConnectionLost())]), "--tls-pin"),
            (OSError(101, "Network is unreachable\x1b"), "network is unreachable\\x1b"),
        ):
            client = ControllerClient(HTTPClient(FailingAgent(reason)), Clock(), "ctl", 1)
            output = str(self.failureResultOf(client.request("GET", "/"), UnreachableError).value)
            self.assertIn("ctl:1", output)
            self.assertIn(text, output)
