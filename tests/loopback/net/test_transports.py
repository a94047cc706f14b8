"""The same multiplexer tests over TCP, a Unix socket and TLS."""

from __future__ import annotations

import contextlib
import json
import random
import socket
import ssl
import tempfile
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any

from cryptography.hazmat.primitives import serialization
from twisted.internet.defer import Deferred, gatherResults
from twisted.internet.endpoints import SSL4ClientEndpoint, clientFromString, serverFromString
from twisted.internet.interfaces import IStreamClientEndpoint
from twisted.internet.ssl import CertificateOptions
from twisted.internet.task import deferLater
from twisted.internet.threads import deferToThread

from flodl_tw import ControllerServer, ControllerSettings
from flodl_tw.core.close_reasons import DropReason
from flodl_tw.core.store.wire import Opcode
from flodl_tw.core.wire.framing import DATA_MAGIC
from flodl_tw.testing import HostEndedError, SimulatedHost, make_hello
from tests.loopback.process import is_closed_by_peer, read_all, reset, until
from tests.support.blocking_sockets import poll_for_reset, read_exactly, run_in_threads, was_reset
from tests.support.certificates import self_signed
from tests.support.waiting import ReactorTestCase, waits
from tests.unit.core.store.queries import HELLO, i64, many, q, text

LOOPBACK = "127.0.0.1"
BIG = bytes(range(256)) * 4096 * 8
"""A store value of the maximum size."""


def make_certificate(directory: Path) -> None:
    key, certificate = self_signed()
    (directory / "key.pem").write_bytes(
        key.private_bytes(serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())
    )
    (directory / "cert.pem").write_bytes(certificate.public_bytes(serialization.Encoding.PEM))


class TransportTests(ReactorTestCase):
    """Runs over TCP. Subclasses override how to listen and connect."""

    can_half_close = True
    """Whether EOF leaves the other direction open."""
    can_reset = True
    """Whether a reset can be distinguished from EOF."""

    def setUp(self) -> None:
        from twisted.internet import reactor

        self.reactor: Any = reactor
        temp_dir = tempfile.TemporaryDirectory()
        self.addCleanup(temp_dir.cleanup)
        self.directory = Path(temp_dir.name)
        self.prepare()

    def prepare(self) -> None:
        """Create any files that the transport needs."""

    def server_description(self) -> str:
        return f"tcp:0:interface={LOOPBACK}"

    def client_endpoint(self, server: ControllerServer) -> IStreamClientEndpoint:
        return clientFromString(self.reactor, f"tcp:{LOOPBACK}:{server.port}")

    def connect(self, server: ControllerServer) -> socket.socket:
        return socket.create_connection((LOOPBACK, server.port), timeout=60)

    async def run_with_server(self, test: Callable[[ControllerServer], Awaitable[None]], **options: Any) -> None:
        settings = ControllerSettings.from_options({"join-timeout": 60, **options})
        server = ControllerServer(self.reactor, settings, serverFromString(self.reactor, self.server_description()))
        server.startService()
        try:
            await server.when_listening()
            await test(server)
        finally:
            await server.stopService()

    def exchange(self, server: ControllerServer, sent: bytes, max_bytes: int) -> bytes:
        """Send data, then read until EOF, a reset or ``max_bytes``."""
        received = bytearray()
        with self.connect(server) as client, contextlib.suppress(ConnectionResetError):
            client.sendall(sent)
            while len(received) < max_bytes and (part := client.recv(min(max_bytes - len(received), 65536))):
                received += part
        return bytes(received)

    def send_eof(self, client: socket.socket) -> None:
        client.shutdown(socket.SHUT_WR)

    async def run_forwarded(self, scenario: Callable[[socket.socket, socket.socket], object]) -> None:
        """Run ``scenario`` on both sockets of a forwarded connection, then check that it is released."""
        backend = socket.create_server((LOOPBACK, 0))
        backend.settimeout(60)

        def run_scenario(server: ControllerServer) -> None:
            with backend, self.connect(server) as client:
                if isinstance(client, ssl.SSLSocket):
                    # Treat EOF without close_notify as an error.
                    client.suppress_ragged_eofs = False
                client.sendall(DATA_MAGIC)
                accepted, _ = backend.accept()
                accepted.settimeout(60)
                with accepted:
                    self.assertEqual(read_exactly(accepted, 4), DATA_MAGIC)
                    scenario(client, accepted)
            until(lambda: len(server.front) == 0, "the connection to close")

        async def forward(server: ControllerServer) -> None:
            await deferToThread(run_scenario, server)

        port = backend.getsockname()[1]
        await self.run_with_server(forward, **{"min-rank-start": 9, "data": f"tcp:{LOOPBACK}:{port}"})

    def request(self, server: ControllerServer, sent: bytes, max_bytes: int) -> Deferred[bytes]:
        return deferToThread(self.exchange, server, sent, max_bytes)

    @waits
    async def test_world_forms_and_finishes(self) -> None:
        async def live(server: ControllerServer) -> None:
            hosts = [SimulatedHost(self.reactor, make_hello(name), train_secs=0) for name in ("a", "b")]
            for host in hosts:
                await host.join(self.client_endpoint(server))
            world = await server.when_formed()
            self.assertEqual(world.world_size, 2)
            for host in hosts:
                self.assertEqual((await host.when_formed()).world_size, 2)
                self.assertIsNone(await host.when_ended())
            end = await server.when_over()
            self.assertEqual((end.phase.value, end.failure), ("done", None))

        await self.run_with_server(live, **{"target-ranks": 2})

    @waits
    async def test_a_refused_host_gets_its_reason(self) -> None:
        async def refuse(server: ControllerServer) -> None:
            host = SimulatedHost(self.reactor, make_hello(" "))
            with self.assertRaisesRegex(HostEndedError, "bad-host: "):
                await host.join(self.client_endpoint(server))

        await self.run_with_server(refuse, **{"min-rank-start": 9})

    @waits
    async def test_http_serves_state_and_abort(self) -> None:
        async def check(server: ControllerServer) -> None:
            response = await self.request(server, b"GET /state.json HTTP/1.1\r\nHost: localhost\r\n\r\n", 1 << 20)
            head, _, body = response.partition(b"\r\n\r\n")
            self.assertTrue(head.startswith(b"HTTP/1.1 200 OK\r\n"), response)
            self.assertEqual(json.loads(body), server.state())
            # From this machine the operator needs no token.
            response = await self.request(server, b"POST /abort HTTP/1.1\r\nHost: localhost\r\n\r\n", 1 << 20)
            self.assertTrue(response.startswith(b"HTTP/1.1 200 OK\r\n"), response)

        await self.run_with_server(check, **{"min-rank-start": 9, "start": "manual"})

    @waits
    async def test_oversized_or_malformed_request_is_refused_and_counted(self) -> None:
        async def refuse(server: ControllerServer) -> None:
            for request, code in (
                (b"POST /start HTTP/1.1\r\nContent-Length: 4097\r\n\r\n", 413),
                (b"GET /" + b"x" * 3000, 414),
                (b"GET / HTTP/1.1\r\nno colon\r\nHost: localhost\r\n\r\n", 400),
            ):
                response = await self.request(server, request, 1 << 20)
                self.assertTrue(response.startswith(b"HTTP/1.1 %d " % code), response)
                self.assertEqual(response.count(b"HTTP/1.1"), 1)
                self.assertEqual(server.front.close_counts[DropReason[f"HTTP_{code}"]], 1)

        await self.run_with_server(refuse, **{"min-rank-start": 9})

    @waits
    async def test_store_serves_waits_and_large_values(self) -> None:
        async def meet(server: ControllerServer) -> None:
            await SimulatedHost(self.reactor, make_hello(), train_secs=None).join(self.client_endpoint(server))
            await server.when_formed()
            store = server.controller.run.store
            assert store is not None
            waiting = self.request(server, HELLO + many(Opcode.WAIT, b"/big"), 1)
            while not store.keys.list_awaited():
                await deferLater(self.reactor, 0.01)
            stored = self.request(server, HELLO + q(Opcode.SET, b"/big", BIG) + q(Opcode.ADD, b"/n", 2), 8)
            self.assertEqual((await waiting, await stored), (b"\0", i64(2)))
            # The responses exceed the socket buffers, which exercises flow control.
            queries = many(Opcode.WAIT, b"/n") + q(Opcode.GET, b"/big") * 3 + q(Opcode.GETNUMKEYS)
            responses = b"\0" + text(BIG) * 3 + i64(2)
            self.assertTrue(await self.request(server, HELLO + queries, len(responses)) == responses)
            # An invalid opcode closes the connection after earlier queries are answered.
            self.assertEqual(await self.request(server, HELLO + queries[-1:] + b"\x7f", 100), i64(2))
            self.assertEqual({end.value for end in server.front.close_counts}, {"store-closed"})

        await self.run_with_server(meet, **{"target-ranks": 1})

    @waits
    async def test_stop_notifies_the_hosts(self) -> None:
        hosts: list[SimulatedHost] = []

        async def train(server: ControllerServer) -> None:
            hosts.append(
                await SimulatedHost(self.reactor, make_hello(), train_secs=None).join(self.client_endpoint(server))
            )
            await hosts[0].when_formed()

        await self.run_with_server(train, **{"target-ranks": 1})
        self.assertIn("was stopped", str(await hosts[0].when_ended()))

    @waits
    async def test_unknown_protocol_and_early_rendezvous_are_closed(self) -> None:
        async def close(server: ControllerServer) -> None:
            noise = (b"SSH-2.0-x\r\n", b"\xe0\x17\x0d\xf1")
            responses = await gatherResults([self.request(server, sent, 1) for sent in noise])
            self.assertEqual(responses, [b"", b""])
            self.assertEqual({end.value for end in server.front.close_counts}, {"unknown-channel", "rendezvous-early"})

        await self.run_with_server(close, **{"min-rank-start": 9})

    @waits
    async def test_forwarding_preserves_data_in_both_directions(self) -> None:
        up, down = (random.Random(seed).randbytes(3_000_001) for seed in (1, 2))

        def scenario(client: socket.socket, accepted: socket.socket) -> None:
            with run_in_threads(lambda: client.sendall(up)):
                self.assertTrue(read_exactly(accepted, len(up)) == up)
            with run_in_threads(lambda: accepted.sendall(down)):
                self.assertTrue(read_exactly(client, len(down)) == down)

        await self.run_forwarded(scenario)

    @waits
    async def test_client_eof_follows_its_last_byte(self) -> None:
        data = random.Random(3).randbytes(1_000_000)

        def scenario(client: socket.socket, accepted: socket.socket) -> None:
            with run_in_threads(lambda: (client.sendall(data), self.send_eof(client))):
                self.assertTrue(read_all(accepted) == data)
            if self.can_half_close:
                accepted.sendall(b"response")
                accepted.close()
                self.assertEqual(read_all(client), b"response")

        await self.run_forwarded(scenario)

    @waits
    async def test_backend_eof_follows_its_last_byte(self) -> None:
        data = random.Random(4).randbytes(1_000_000)

        def scenario(client: socket.socket, accepted: socket.socket) -> None:
            with run_in_threads(lambda: (accepted.sendall(data), accepted.shutdown(socket.SHUT_WR))):
                self.assertTrue(read_all(client) == data)
            if self.can_half_close:
                client.sendall(b"late request")
                client.close()
                self.assertEqual(read_all(accepted), b"late request")

        await self.run_forwarded(scenario)

    @waits
    async def test_backend_that_half_closes_gets_a_paused_clients_data(self) -> None:
        def scenario(client: socket.socket, accepted: socket.socket) -> None:
            sent = fill(client)
            accepted.shutdown(socket.SHUT_WR)
            self.assertEqual(client.recv(1), b"")
            with run_in_threads(client.close):
                received = len(drain(accepted))
            self.assertGreater(received, 100_000)
            self.assertLessEqual(received, sent)

        await self.run_forwarded(scenario)

    @waits
    async def test_backend_reset_reaches_the_client(self) -> None:
        def scenario(client: socket.socket, accepted: socket.socket) -> None:
            reset(accepted)
            self.assertTrue((is_truncated if self.can_reset else is_closed_by_peer)(client))

        await self.run_forwarded(scenario)

    @waits
    async def test_client_reset_reaches_the_backend(self) -> None:
        def scenario(client: socket.socket, accepted: socket.socket) -> None:
            reset(client)
            self.assertTrue((was_reset if self.can_reset else is_closed_by_peer)(accepted))

        await self.run_forwarded(scenario)

    @waits
    async def test_client_reset_is_detected_while_the_backend_is_stalled(self) -> None:
        if not self.can_reset:
            return

        def scenario(client: socket.socket, accepted: socket.socket) -> None:
            fill(client)
            reset(client)
            self.assertTrue(poll_for_reset(accepted))

        await self.run_forwarded(scenario)


def fill(client: socket.socket) -> int:
    """Send until the socket blocks, and return the byte count."""
    sent, block = 0, bytes(65536)
    client.settimeout(0.5)
    with contextlib.suppress(TimeoutError, ssl.SSLWantWriteError):
        while True:
            sent += client.send(block)
    client.settimeout(60)
    return sent


def is_truncated(client: socket.socket) -> bool:
    try:
        client.recv(1)
    except (ConnectionResetError, ssl.SSLEOFError):
        return True
    return False


def drain(client: socket.socket) -> bytes:
    received = bytearray()
    with contextlib.suppress(ConnectionResetError):
        while part := client.recv(65536):
            received += part
    return bytes(received)


class UnixTests(TransportTests):
    can_reset = False

    def server_description(self) -> str:
        return f"unix:{self.directory / 'socket'}"

    def client_endpoint(self, server: ControllerServer) -> IStreamClientEndpoint:
        return clientFromString(self.reactor, f"unix:{self.directory / 'socket'}")

    def connect(self, server: ControllerServer) -> socket.socket:
        client = socket.socket(socket.AF_UNIX)
        client.settimeout(60)
        client.connect(str(self.directory / "socket"))
        return client


class TLSTests(TransportTests):
    can_half_close = False

    def send_eof(self, client: socket.socket) -> None:
        assert isinstance(client, ssl.SSLSocket)
        client.unwrap()

    def prepare(self) -> None:
        make_certificate(self.directory)

    def server_description(self) -> str:
        files = f"privateKey={self.directory / 'key.pem'}:certKey={self.directory / 'cert.pem'}"
        return f"ssl:0:interface={LOOPBACK}:{files}"

    def client_endpoint(self, server: ControllerServer) -> IStreamClientEndpoint:
        return SSL4ClientEndpoint(self.reactor, LOOPBACK, server.port, CertificateOptions())

    def connect(self, server: ControllerServer) -> socket.socket:
        context = ssl.create_default_context(cafile=str(self.directory / "cert.pem"))
        context.check_hostname = False
        context.verify_flags &= ~ssl.VERIFY_X509_STRICT
        return context.wrap_socket(super().connect(server))


class TLSOnTheSamePortTests(TLSTests):
    """The multiplexer terminates TLS instead of the endpoint."""

    def server_description(self) -> str:
        return f"tcp:0:interface={LOOPBACK}"

    async def run_with_server(self, test: Callable[[ControllerServer], Awaitable[None]], **options: Any) -> None:
        files = {"tls-cert": self.directory / "cert.pem", "tls-key": self.directory / "key.pem"}
        await super().run_with_server(test, **files, **options)
