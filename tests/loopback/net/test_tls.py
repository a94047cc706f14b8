"""TLS on the shared port: verification in both directions, tunnels and error reporting."""

from __future__ import annotations

import os
import tempfile
from collections.abc import Awaitable, Callable
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest import mock

from twisted.internet.address import IPv4Address
from twisted.internet.defer import Deferred, gatherResults
from twisted.internet.endpoints import TCP4ClientEndpoint, connectProtocol, serverFromString
from twisted.internet.error import ConnectionRefusedError  # noqa: A004  Twisted's own
from twisted.internet.protocol import Protocol
from twisted.logger import LogEvent, LogLevel, formatEvent, globalLogPublisher
from twisted.python.failure import Failure

from flodl_tw import ControllerServer, ControllerSettings
from flodl_tw.core.errors import SettingError
from flodl_tw.core.status.run_json import host_view
from flodl_tw.core.tls import ClientTls, ServerTls, describe_tls_error
from flodl_tw.limits import Limits
from flodl_tw.net.certificates import hash_public_key
from flodl_tw.net.tls_context import ClientTlsContext, ServerIdentity
from flodl_tw.net.tunnel import Tunnel
from flodl_tw.testing import HostEndedError, SimulatedHost, make_hello
from tests.loopback.process import NO_TIMEOUT_SCALE
from tests.support.certificates import Pair, issue_certificate, write_pair
from tests.support.ports import free_port
from tests.support.waiting import ReactorTestCase, waits

LOOPBACK = "127.0.0.1"
GET = b"GET /healthz HTTP/1.0\r\n\r\n"
ALIVE = b'{"alive":true}'


class RequestProtocol(Protocol):
    """Sends one request, and records the response and any TLS error."""

    def __init__(self, request: bytes = GET) -> None:
        self.request = request
        self.received = b""
        self.ended: Deferred[tuple[bytes, str | None]] = Deferred()

    def connectionMade(self) -> None:
        assert self.transport is not None
        self.transport.write(self.request)

    def dataReceived(self, data: bytes) -> None:
        self.received += data

    def connectionLost(self, reason: Failure) -> None:  # type: ignore[override]
        self.ended.callback((self.received, describe_tls_error(reason.value)))


class TLSTestCase(ReactorTestCase):
    def setUp(self) -> None:
        from twisted.internet import reactor

        self.reactor: Any = reactor
        temp_dir = tempfile.TemporaryDirectory()
        self.addCleanup(temp_dir.cleanup)
        self.directory = Path(temp_dir.name)
        self.ca = issue_certificate(None, "The fleet")
        self.ca_file, _ = write_pair(self.directory, "ca", self.ca)
        self.files = write_pair(self.directory, "controller", issue_certificate(self.ca, "controller"))

    async def run_with_server(self, test: Callable[[ControllerServer], Awaitable[None]], **options: Any) -> None:
        merged = {"tls-cert": self.files[0], "tls-key": self.files[1], "min-rank-start": 9, **options}
        # Clients share the server's reactor, so on a busy machine they would miss the default 5 s deadlines.
        settings = replace(ControllerSettings.from_options(merged), limits=Limits.at(NO_TIMEOUT_SCALE))
        # Twisted's default backlog of 50 overflows in a burst of connections.
        endpoint = serverFromString(self.reactor, f"tcp:0:backlog=256:interface={LOOPBACK}")
        server = ControllerServer(self.reactor, settings, endpoint)
        server.startService()
        try:
            await server.when_listening()
            await test(server)
        finally:
            await server.stopService()

    def create_endpoint(self, server: ControllerServer, trust: ClientTls | None, host: str = "controller") -> Any:
        endpoint = TCP4ClientEndpoint(self.reactor, LOOPBACK, server.port)
        return endpoint if trust is None else ClientTlsContext(trust, host).wrap(endpoint)

    async def fetch(self, endpoint: Any) -> tuple[bytes, str | None]:
        """Request /healthz and return the response body and any TLS error."""
        request = await connectProtocol(endpoint, RequestProtocol())
        response, error = await request.ended
        return response.partition(b"\r\n\r\n")[2], error


class ServerVerificationTests(TLSTestCase):
    async def get_error(self, pair: Pair, trust: ClientTls, host: str = "controller") -> str:
        """Return the verification error for a controller with this certificate."""
        self.files = write_pair(self.directory, "controller", pair)
        outcome = []

        async def check(server: ControllerServer) -> None:
            outcome.append(await self.fetch(self.create_endpoint(server, trust, host)))

        await self.run_with_server(check)
        ((response, error),) = outcome
        self.assertEqual(response, b"")
        self.assertIsNotNone(error)
        return error or ""

    @waits
    async def test_verified_tls_and_plaintext_share_the_port(self) -> None:
        async def check(server: ControllerServer) -> None:
            for trust in (ClientTls(ca=self.ca_file), None):
                self.assertEqual(await self.fetch(self.create_endpoint(server, trust)), (ALIVE, None))

        await self.run_with_server(check)

    @waits
    async def test_certificate_errors_name_the_cause(self) -> None:
        trust = ClientTls(ca=self.ca_file)
        other = issue_certificate(None, "Another")
        for pair, host, reason in (
            (issue_certificate(self.ca, "controller", -3, -1), "controller", "has expired"),
            (issue_certificate(self.ca, "controller", 1, 3), "controller", "not yet valid"),
            (issue_certificate(self.ca, "elsewhere"), "controller", "is for elsewhere, not controller"),
            (issue_certificate(self.ca, "controller"), "10.0.0.1", "is for controller, not 10.0.0.1"),
            (issue_certificate(other, "controller"), "controller", "untrusted CA"),
        ):
            self.assertIn(reason, await self.get_error(pair, trust, host))

    @waits
    async def test_pin_checks_only_the_key(self) -> None:
        pair = issue_certificate(issue_certificate(None, "Another"), "elsewhere", -3, -1)
        self.files = write_pair(self.directory, "controller", pair)
        pin = hash_public_key(pair[1])

        async def check(server: ControllerServer) -> None:
            self.assertEqual(
                await self.fetch(self.create_endpoint(server, ClientTls(pins=(bytes(32), pin)))), (ALIVE, None)
            )

        await self.run_with_server(check)
        error = await self.get_error(issue_certificate(self.ca, "controller"), ClientTls(pins=(pin,)))
        self.assertIn("--tls-pin: its hash is sha256:", error)
        self.assertNotIn(pin.hex(), error)

    @waits
    async def test_replaced_ca_applies_to_the_next_connection(self) -> None:
        async def check(server: ControllerServer) -> None:
            verified = self.create_endpoint(server, ClientTls(ca=self.ca_file))
            self.assertEqual(await self.fetch(verified), (ALIVE, None))
            other = issue_certificate(None, "Another")
            write_pair(self.directory, "ca", other)
            self.assertIn("untrusted CA", (await self.fetch(verified))[1] or "")
            write_pair(self.directory, "controller", issue_certificate(other, "controller"))
            assert server.front.tls is not None
            server.front.tls.identity.refresh()
            self.assertEqual(await self.fetch(verified), (ALIVE, None))

        await self.run_with_server(check)

    def test_unusable_files_are_refused_before_connecting(self) -> None:
        for trust, reason in (
            (ClientTls(ca=str(self.directory / "none")), "--tls-ca .*none: .*read"),
            (ClientTls(ca=self.files[1]), "--tls-ca .*key: expected CA certificates"),
            (
                ClientTls(ca=self.ca_file, certificate=self.ca_file, key=self.files[1]),
                "--tls-key .*key for the certificate",
            ),
        ):
            with self.assertRaisesRegex(SettingError, reason):
                ClientTlsContext(trust, "controller")


class TunnelTests(TLSTestCase):
    @waits
    async def test_plaintext_clients_are_tunnelled_over_tls(self) -> None:
        async def check(server: ControllerServer) -> None:
            logged: list[str] = []
            verified = self.create_endpoint(server, ClientTls(ca=self.ca_file))
            tunnel = Tunnel(self.reactor, verified.connect, Limits(), logged.append)
            host, port = tunnel.open()
            self.assertEqual(host, LOOPBACK)
            local = TCP4ClientEndpoint(self.reactor, host, port)
            responses = await gatherResults([Deferred.fromCoroutine(self.fetch(local)) for _ in range(20)])
            self.assertEqual(set(responses), {(ALIVE, None)})
            # Closing the tunnel disconnects a host that joined through it.
            joined = await SimulatedHost(self.reactor, make_hello("gpu-a"), train_secs=None).join(local)
            tunnel.close()
            self.assertIsNotNone(await joined.when_ended())
            with self.assertRaises(ConnectionRefusedError):
                await self.fetch(local)
            self.assertEqual(logged, [])

        await self.run_with_server(check)

    def test_ports_are_not_reused(self) -> None:
        class Port:
            def __init__(self, number: int) -> None:
                self.number = number

            def getHost(self) -> IPv4Address:
                return IPv4Address("TCP", LOOPBACK, self.number)

            def stopListening(self) -> None:  # noqa: N802  Twisted's name
                closed.append(self.number)

        closed: list[int] = []
        numbers = iter((7, 7, 8, 7, 8, 9))
        reactor: Any = SimpleNamespace(listenTCP=lambda *_, **__: Port(next(numbers)))
        used: set[int] = set()
        for expected in (7, 8, 9):
            tunnel = Tunnel(reactor, lambda factory: Deferred(), Limits(), str, used=used)
            self.assertEqual([tunnel.open(), tunnel.open()], [(LOOPBACK, expected)] * 2)
            self.assertNotIn(expected, closed)
        self.assertEqual(closed, [7, 8, 7])

    @waits
    async def test_unreachable_controller_is_logged_once(self) -> None:
        logged: list[str] = []
        nowhere = TCP4ClientEndpoint(self.reactor, LOOPBACK, free_port())
        tunnel = Tunnel(self.reactor, nowhere.connect, Limits(), logged.append)
        local = TCP4ClientEndpoint(self.reactor, *tunnel.open())
        for _ in range(2):
            self.assertEqual(await self.fetch(local), (b"", None))
        tunnel.close()
        (line,) = logged
        self.assertIn("connection refused", line)

    @waits
    async def test_pin_mismatch_is_logged_once(self) -> None:
        async def check(server: ControllerServer) -> None:
            logged: list[str] = []
            tunnel = Tunnel(
                self.reactor,
                self.create_endpoint(server, ClientTls(pins=(bytes(32),))).connect,
                Limits(),
                logged.append,
            )
            local = TCP4ClientEndpoint(self.reactor, *tunnel.open())
            for _ in range(2):
                self.assertEqual(await self.fetch(local), (b"", None))
            tunnel.close()
            (line,) = logged
            self.assertIn("does not match --tls-pin", line)

        await self.run_with_server(check)

    @waits
    async def test_plaintext_controller_gets_a_tls_cert_hint(self) -> None:
        async def check(server: ControllerServer) -> None:
            logged: list[str] = []
            tunnel = Tunnel(
                self.reactor,
                self.create_endpoint(server, ClientTls(pins=(bytes(32),))).connect,
                Limits(),
                logged.append,
            )
            self.assertEqual(await self.fetch(TCP4ClientEndpoint(self.reactor, *tunnel.open())), (b"", None))
            tunnel.close()
            self.assertEqual(len(logged), 1)
            self.assertIn("--tls-cert", logged[0])

        await self.run_with_server(check, **{"tls-cert": None, "tls-key": None})


class TlsAcceptorTests(TLSTestCase):
    @waits
    async def test_client_ca_requires_a_certificate_for_the_host_name(self) -> None:
        host_files = write_pair(self.directory, "host", issue_certificate(self.ca, "gpu-a"))
        foreign = write_pair(self.directory, "foreign", issue_certificate(issue_certificate(None, "Another"), "gpu-a"))

        async def join(server: ControllerServer) -> None:
            verified = self.create_endpoint(server, ClientTls(self.ca_file, (), *host_files))
            for endpoint in (self.create_endpoint(server, None), self.create_endpoint(server, ClientTls(self.ca_file))):
                with self.assertRaisesRegex(HostEndedError, "wrong-certificate: .*required"):
                    await SimulatedHost(self.reactor, make_hello("gpu-a")).join(endpoint)
            with self.assertRaisesRegex(HostEndedError, "wrong-certificate: .*for 'gpu-a'"):
                await SimulatedHost(self.reactor, make_hello("gpu-b")).join(verified)
            await SimulatedHost(self.reactor, make_hello("gpu-a")).join(verified)
            _, error = await self.fetch(self.create_endpoint(server, ClientTls(self.ca_file, (), *foreign)))
            self.assertIn("rejected the local certificate", error or "")
            self.assertEqual({end.value for end in server.front.close_counts}, {"tls-failed"})

        await self.run_with_server(join, **{"tls-client-ca": self.ca_file})

    @waits
    async def test_host_view_shows_whether_tls_is_used(self) -> None:
        async def join(server: ControllerServer) -> None:
            for name, trust in (("gpu-a", ClientTls(self.ca_file)), ("gpu-b", None)):
                await SimulatedHost(self.reactor, make_hello(name)).join(self.create_endpoint(server, trust))
            views = [host_view(member) for member, _ in server.controller.run.ledger.roster()]
            self.assertEqual([(view["host"], view["tls"]) for view in views], [("gpu-a", True), ("gpu-b", False)])

        await self.run_with_server(join)

    @waits
    async def test_own_certificate_chain_is_not_trusted_for_peers(self) -> None:
        company = issue_certificate(None, "The company")
        company_file, _ = write_pair(self.directory, "company", company)
        self.files, host_files = (
            write_pair(self.directory, name, issue_certificate(company, name)) for name in ("controller", "gpu-a")
        )
        for certificate, _ in (self.files, host_files):
            with open(certificate, "ab") as file:
                file.write(Path(company_file).read_bytes())

        async def check(server: ControllerServer) -> None:
            _, error = await self.fetch(self.create_endpoint(server, ClientTls(company_file, None, *host_files)))
            self.assertIn("rejected the local certificate", error or "")
            _, error = await self.fetch(self.create_endpoint(server, ClientTls(self.ca_file, None, *host_files)))
            self.assertIn("untrusted CA", error or "")

        await self.run_with_server(check, **{"tls-client-ca": self.ca_file})

    @waits
    async def test_new_connections_get_the_reloaded_certificate(self) -> None:
        trust = ClientTls(self.ca_file)

        async def renew(server: ControllerServer) -> None:
            for name, expected in (("elsewhere", "not controller"), ("controller", None)):
                write_pair(self.directory, "controller", issue_certificate(self.ca, name))
                # The old certificate is served until the next poll.
                outcome: str | None = "nothing yet"
                while (expected is None) is not (outcome is None) or (expected or "") not in (outcome or ""):
                    response, outcome = await self.fetch(self.create_endpoint(server, trust))
                self.assertEqual(response, b"" if expected else ALIVE)
            # The old pair stays in use while the key is missing.
            os.unlink(self.files[1])
            self.assertEqual(await self.fetch(self.create_endpoint(server, trust)), (ALIVE, None))

        with mock.patch("flodl_tw.mux.tls.CERTIFICATE_POLL_SECS", 0.01):
            await self.run_with_server(renew)

    def test_expiry_warning_at_startup_and_after_reload(self) -> None:
        def warnings() -> list[str]:
            return [formatEvent(event) for event in events if event["log_level"] is LogLevel.warn]

        events: list[LogEvent] = []
        globalLogPublisher.addObserver(events.append)
        self.addCleanup(globalLogPublisher.removeObserver, events.append)
        write_pair(self.directory, "controller", issue_certificate(self.ca, "controller", -3, -1))
        identity = ServerIdentity(ServerTls(*self.files))
        (line,) = warnings()
        self.assertIn(f"--tls-cert {self.files[0]}: it expired on ", line)
        self.assertLess(identity.seconds_until_expiry(), 0)
        for until, count in ((1, 2), (90, 2)):
            write_pair(self.directory, "controller", issue_certificate(self.ca, "controller", -9, until))
            identity.refresh()
            self.assertEqual(identity.seconds_until_expiry() > 0, until > 0)
            self.assertEqual(len(warnings()), count)
        self.assertIn("it expires on ", warnings()[-1])

    @waits
    async def test_100_concurrent_handshakes_succeed(self) -> None:
        async def check(server: ControllerServer) -> None:
            endpoint = self.create_endpoint(server, ClientTls(self.ca_file))
            responses = await gatherResults([Deferred.fromCoroutine(self.fetch(endpoint)) for _ in range(100)])
            self.assertEqual(set(responses), {(ALIVE, None)})

        await self.run_with_server(check)

    @waits
    async def test_malformed_client_hello_gets_an_alert(self) -> None:
        async def check(server: ControllerServer) -> None:
            request = await connectProtocol(
                self.create_endpoint(server, None), RequestProtocol(b"\x16\x03\x01\x00\x05hello")
            )
            response, _ = await request.ended
            self.assertEqual(response[:2], b"\x15\x03")

        await self.run_with_server(check)
