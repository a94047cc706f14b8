"""Forwarded channels behave like direct connections to the backend and leak no resources.

Each test holds both the client and the backend socket.
"""

from __future__ import annotations

import hashlib
import json
import random
import socket
import tempfile
import time
from collections.abc import Callable, Iterator
from typing import Any

from twisted.internet import task
from twisted.internet.defer import Deferred

from flodl_tw.config.socket_options import TCP_USER_TIMEOUT
from flodl_tw.core.close_reasons import ForwardCloseReason
from flodl_tw.core.wire.framing import CONTROL_MAGIC, DATA_MAGIC
from flodl_tw.core.wire.messages import WorldFormed
from flodl_tw.forwarding.factory import ForwardFactory
from flodl_tw.forwarding.splice_proxy import SpliceContext, SplicedConnection
from flodl_tw.limits import Limits
from flodl_tw.mux.factory import MuxFactory
from flodl_tw.mux.peeker import IChannel, Peeker
from flodl_tw.net import sockets
from tests.loopback.process import (
    LOOPBACK,
    NO_TIMEOUT_SCALE,
    WAIT,
    ProcessTestCase,
    Twistd,
    is_closed_by_peer,
    read_all,
    reset,
    until,
)
from tests.support.blocking_sockets import (
    MIB,
    endpoint,
    listener,
    poll_for_reset,
    read_exactly,
    run_in_threads,
    was_reset,
)
from tests.support.forwarding import (
    MAGICS,
    ForwardCase,
    TransportForwarder,
    are_idle,
    fill,
    push,
    read_digest,
    wait_for_cleanup,
)
from tests.support.ports import free_port
from tests.support.waiting import ReactorTestCase, waits

SCALE = 0.1


class TransferTests(ForwardCase):
    def test_each_channel_reaches_its_own_backend_magic_included(self) -> None:
        for name, magic in MAGICS.items():
            with self.subTest(name=name):
                client = self.connect(self.controller, data=magic + b"hello " + name.encode())
                accepted, _ = self.forwarder.backends[name].accept()
                self.addCleanup(accepted.close)
                accepted.settimeout(WAIT)
                self.assertEqual(read_exactly(accepted, 10 + len(name)), magic + b"hello " + name.encode())
                accepted.sendall(b"and back")
                self.assertEqual(read_exactly(client, 8), b"and back")
                self.assertTrue(are_idle(0, *self.forwarder.backends.values()), "another backend also got a connection")

    def test_magic_can_arrive_byte_by_byte(self) -> None:
        client = self.connect(self.controller)
        client.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        for byte in DATA_MAGIC + b"dribbled":
            client.sendall(bytes([byte]))
            # An HTTP round trip ensures that the server has read the byte.
            self.controller.state()
        accepted, _ = self.forwarder.backends["data"].accept()
        self.addCleanup(accepted.close)
        accepted.settimeout(WAIT)
        self.assertEqual(read_exactly(accepted, 12), DATA_MAGIC + b"dribbled")

    def test_partial_magic_does_not_open_backend_connection(self) -> None:
        self.connect(self.controller, data=DATA_MAGIC[:3])
        self.controller.state()
        self.assertTrue(are_idle(0.1, *self.forwarder.backends.values()))

    def test_half_closed_client_receives_response(self) -> None:
        for name in MAGICS:
            with self.subTest(name=name):
                client, accepted = self.pair(name)
                request, response = random.Random(6).randbytes(3_000_001), random.Random(7).randbytes(MIB)
                with run_in_threads(lambda end=client, data=request: (end.sendall(data), end.shutdown(socket.SHUT_WR))):
                    self.assertEqual(hashlib.sha256(read_all(accepted)).digest(), hashlib.sha256(request).digest())
                # A slow backend must not cause the connection to close.
                self.assertTrue(are_idle(0.5, client))
                with run_in_threads(lambda end=accepted, data=response: (end.sendall(data), end.close())):
                    self.assertEqual(hashlib.sha256(read_all(client)).digest(), hashlib.sha256(response).digest())

    def test_half_closed_backend_receives_data(self) -> None:
        for name in MAGICS:
            with self.subTest(name=name):
                client, accepted = self.pair(name)
                accepted.sendall(b"complete response")
                accepted.shutdown(socket.SHUT_WR)
                self.assertEqual(read_all(client), b"complete response")
                self.assertTrue(are_idle(0.2, accepted))
                data = random.Random(8).randbytes(500_000)
                with run_in_threads(lambda end=client, data=data: (end.sendall(data), end.close())):
                    self.assertEqual(hashlib.sha256(read_all(accepted)).digest(), hashlib.sha256(data).digest())

    def test_eof_follows_last_byte(self) -> None:
        client, accepted = self.pair()
        with run_in_threads(lambda: (accepted.sendall(bytes(5 * MIB)), accepted.close())):
            read_exactly(client, 5 * MIB)
            self.assertEqual(client.recv(1), b"")

    def test_backend_can_send_first(self) -> None:
        client = self.connect(self.controller, data=DATA_MAGIC)
        accepted, _ = self.forwarder.backends["data"].accept()
        self.addCleanup(accepted.close)
        accepted.sendall(b"220 ready")
        self.assertEqual(read_exactly(client, 9), b"220 ready")

    def test_client_can_send_before_backend_accepts(self) -> None:
        data = random.Random(9).randbytes(16 * MIB)
        client = self.connect(self.controller)
        with run_in_threads(lambda: client.sendall(DATA_MAGIC + data)):
            accepted, _ = self.forwarder.backends["data"].accept()
            self.addCleanup(accepted.close)
            accepted.settimeout(WAIT)
            self.assertEqual(read_digest(accepted, 4 + len(data)), hashlib.sha256(DATA_MAGIC + data).hexdigest())

    def test_random_chunk_sizes_and_pauses_preserve_data(self) -> None:
        for seed in range(12):
            with self.subTest(seed=seed):
                client, accepted = self.pair(random.Random(seed).choice(("data", "control")))
                with run_in_threads(
                    lambda end=client, seed=seed: send_chunks(end, seed),
                    lambda end=accepted, seed=seed: send_chunks(end, -seed - 1),
                ):
                    got = [receive_digest(end, seed) for end in (accepted, client)]
                self.assertEqual(got, [expected_digest(seed), expected_digest(-seed - 1)])

    def test_closed_connection_releases_descriptors(self) -> None:
        before = self.controller.descriptors()
        for first in (0, 1):
            pair = self.pair()
            pair[first].shutdown(socket.SHUT_WR)
            self.assertEqual(pair[1 - first].recv(1), b"")
            pair[1 - first].close()
            self.assertEqual(pair[first].recv(1), b"")
        until(lambda: self.controller.descriptors() <= before, "the descriptors to close")


def chunks(seed: int) -> Iterator[bytes]:
    """Yield a reproducible sequence of randomly sized chunks."""
    rng = random.Random(seed)
    block = rng.randbytes(MIB)
    for _ in range(rng.randrange(40)):
        yield block[: rng.choice((1, 60, 4096, 65536, 65537, 300_000, MIB))]


def expected_digest(seed: int) -> str:
    digest = hashlib.sha256()
    for chunk in chunks(seed):
        digest.update(chunk)
    return digest.hexdigest()


def send_chunks(end: socket.socket, seed: int) -> None:
    """Send ``chunks(seed)`` with random pauses, then half-close."""
    rng = random.Random(seed)
    for chunk in chunks(seed):
        end.sendall(chunk)
        time.sleep(rng.choice((0, 0, 0, 0.001, 0.01)))
    end.shutdown(socket.SHUT_WR)


def receive_digest(end: socket.socket, seed: int) -> str:
    """Read until EOF with random sizes and pauses, and return the digest."""
    rng, digest = random.Random(seed), hashlib.sha256()
    while part := end.recv(rng.choice((1000, 65536, MIB))):
        digest.update(part)
        time.sleep(rng.choice((0, 0, 0, 0, 0, 0.001)))
    return digest.hexdigest()


class ResetTests(ForwardCase):
    def test_client_reset_reaches_backend(self) -> None:
        client, accepted = self.pair()
        reset(client)
        self.assertTrue(was_reset(accepted))

    def test_backend_reset_reaches_client(self) -> None:
        client, accepted = self.pair()
        reset(accepted)
        self.assertTrue(was_reset(client))

    def test_client_reset_closes_unix_backend_connection(self) -> None:
        client, accepted = self.pair("control")
        reset(client)
        self.assertTrue(is_closed_by_peer(accepted))

    def test_client_reset_after_half_close_reaches_backend(self) -> None:
        # The backend sends nothing, so no write error can reveal the reset.
        client, accepted = self.pair()
        client.shutdown(socket.SHUT_WR)
        self.assertEqual(accepted.recv(1), b"")
        reset(client)
        self.assertTrue(poll_for_reset(accepted))

    def test_backend_reset_after_half_close_reaches_client(self) -> None:
        client, accepted = self.pair()
        accepted.shutdown(socket.SHUT_WR)
        self.assertEqual(client.recv(1), b"")
        reset(accepted)
        self.assertTrue(poll_for_reset(client))

    def test_write_to_closed_client_resets_backend(self) -> None:
        client, accepted = self.pair()
        client.close()
        self.assertEqual(accepted.recv(1), b"")
        accepted.sendall(b"unread response")
        self.assertTrue(poll_for_reset(accepted))

    def test_client_reset_with_data_in_flight_reaches_reading_backend(self) -> None:
        client, accepted = self.pair()
        push(client, 0.5)
        reset(client)
        self.assertTrue(was_reset(accepted))

    def test_client_reset_reaches_stalled_backend(self) -> None:
        client, accepted = self.pair()
        push(client, 0.5)
        reset(client)
        self.assertTrue(poll_for_reset(accepted))

    def test_backend_reset_reaches_stalled_client(self) -> None:
        client, accepted = self.pair()
        push(accepted, 0.5)
        reset(accepted)
        self.assertTrue(poll_for_reset(client))


class BackPressureTests(ForwardCase):
    def test_both_directions_resume_after_stall(self) -> None:
        client, accepted = self.pair()
        up, up_digest = push(client, 0.5, seed=2)
        down, down_digest = push(accepted, 0.5, seed=3)
        self.assertEqual(read_digest(client, down), down_digest)
        self.assertEqual(read_digest(accepted, up), up_digest)


class BackendCleanupTests(ForwardCase):
    batches, batch_size = 2, 20

    def check(self, close_backend: Callable[[socket.socket], None], stalled: Callable[[list[Any]], None]) -> None:
        """Close backends under stalled clients, then assert that no descriptor or CLOSE_WAIT socket remains."""
        before = self.controller.descriptors()
        for _ in range(self.batches):
            pairs = [self.forwarder.pair(rcvbuf=4096) for _ in range(self.batch_size)]
            stalled(pairs)
            for _, accepted in pairs:
                close_backend(accepted)
            # Let the server notice the closed backends before the clients close.
            self.controller.state()
            for client, _ in pairs:
                client.close()
        wait_for_cleanup(self.controller, before)

    @staticmethod
    def clients_send(pairs: list[Any]) -> None:
        fill([client for client, _ in pairs])

    @staticmethod
    def backends_send(pairs: list[Any]) -> None:
        fill([accepted for _, accepted in pairs])

    @staticmethod
    def stay_idle(pairs: list[Any]) -> None:
        pass

    def test_no_leak_after_reset_with_stalled_upload(self) -> None:
        self.check(reset, self.clients_send)

    def test_no_leak_after_close_with_stalled_upload(self) -> None:
        self.check(socket.socket.close, self.clients_send)

    def test_no_leak_after_reset_with_stalled_download(self) -> None:
        self.check(reset, self.backends_send)

    def test_no_leak_after_close_with_stalled_download(self) -> None:
        self.check(socket.socket.close, self.backends_send)

    def test_no_leak_after_close_while_idle(self) -> None:
        self.check(socket.socket.close, self.stay_idle)


class TransportTransferTests(TransferTests):
    kind = TransportForwarder


class TransportResetTests(ResetTests):
    kind = TransportForwarder


class TransportBackPressureTests(BackPressureTests):
    kind = TransportForwarder


class TransportBackendCleanupTests(BackendCleanupTests):
    kind = TransportForwarder


class UnavailableBackendTests(ProcessTestCase):
    def test_refused_backend_resets_client_and_logs_once(self) -> None:
        nowhere = f"unix:{tempfile.gettempdir()}/flodl-tw-there-is-no-such-socket"
        controller = self.start("--data", f"tcp:{LOOPBACK}:{free_port()}", "--control", nowhere, scale=NO_TIMEOUT_SCALE)
        for magic in (DATA_MAGIC, CONTROL_MAGIC):
            for _ in range(5):
                self.assertTrue(was_reset(self.connect(controller, data=magic + b"first bytes")))
        controller.wait_for_log(f"backend {nowhere} ")
        lines = [line for line in controller.log.splitlines() if "unreachable" in line]
        self.assertEqual(len(lines), 2, lines)
        self.assertIn("data backend tcp:127.0.0.1:", lines[0])
        self.assertIn("refused", lines[0])
        self.assertIn(f"control backend {nowhere} ", lines[1])
        self.assertIn("No such file", lines[1])

    def test_channel_without_a_backend_is_closed_and_the_log_names_it(self) -> None:
        controller = self.start("--rendezvous", "off")
        for number, (name, magic) in enumerate(MAGICS.items(), 2):
            # Log lines are rate-limited per address, so each channel uses its own.
            source = (f"127.0.0.{number}", 0)
            with (
                self.subTest(name=name),
                socket.create_connection((LOOPBACK, controller.port), WAIT, source_address=source) as client,
            ):
                client.sendall(magic)
                self.assertTrue(is_closed_by_peer(client))
                controller.wait_for_log(f"{name} channel is not served")


class RelaySpecTests(ProcessTestCase):
    def form_world(self, *options: str) -> tuple[Twistd, dict[str, Any], dict[str, Any] | None, str]:
        """Form a single-host world. Return the controller, envelope, relay spec and session salt."""
        controller = self.start("--target-ranks", "2", *options)
        host = self.admit_host(controller, "gpu-a", 2)
        world = host.next()
        assert isinstance(world, WorldFormed)
        assert host.protocol.envelope is not None
        assert host.protocol.salt is not None
        spec = None if world.relay_spec_hex is None else json.loads(bytes.fromhex(world.relay_spec_hex))
        return controller, host.protocol.envelope, spec, host.protocol.salt.hex()

    def test_control_backend_enables_relay(self) -> None:
        backend = f"tcp:{LOOPBACK}:{free_port()}"
        for options, data, ceiling in (
            ((), False, 1073741824),
            (("--data", backend, "--frame-ceiling", "65536"), True, 65536),
        ):
            with self.subTest(options=options):
                controller, envelope, spec, session = self.form_world("--control", backend, *options)
                self.assertEqual(
                    spec,
                    {
                        "host": "gpu-a",
                        "controller_host": LOOPBACK,
                        "controller_port": controller.port,
                        "ranks": [0, 1],
                        "salt_hex": session,
                        "world_size": 2,
                        "data_channel": data,
                        "frame_ceiling_bytes": ceiling,
                    },
                )
                self.assertEqual(envelope["salt"], session)
                self.assertNotIn(session, controller.log)

    def test_data_or_rendezvous_backend_shares_session_salt_without_relay(self) -> None:
        for option in ("--data", "--rendezvous"):
            with self.subTest(option=option):
                _, envelope, spec, session = self.form_world(option, f"tcp:{LOOPBACK}:{free_port()}")
                self.assertIsNone(spec)
                self.assertEqual(envelope["salt"], session)

    def test_world_has_separate_salt_without_backends(self) -> None:
        _, envelope, spec, session = self.form_world()
        self.assertIsNone(spec)
        self.assertRegex(envelope["salt"], r"\A[0-9a-f]{32}\Z")
        self.assertNotEqual(envelope["salt"], session)


class InProcessTests(ReactorTestCase):
    """Inspects the forwarder's sockets and counters, with splice and with transports."""

    async def open_connection(
        self, context_type: type[SpliceContext] | None
    ) -> tuple[ForwardFactory, Any, socket.socket, socket.socket]:
        """Open a forwarded connection. Return the channel, protocol, client socket and backend socket."""
        from twisted.internet import reactor

        running: Any = reactor
        limits = Limits.at(SCALE)
        backend = listener()
        self.addCleanup(backend.close)
        self.mux = mux = MuxFactory(running, limits)
        created: list[Any] = []

        class RecordingFactory(ForwardFactory):
            def buildProtocol(self, peeker: Peeker) -> IChannel:
                created.append(super().buildProtocol(peeker))
                return created[-1]

        channel = RecordingFactory(
            mux, running, "data", [endpoint(backend)], None if context_type is None else context_type(mux, running)
        )
        mux.routes = {DATA_MAGIC: channel}
        bound = sockets.listen(LOOPBACK, 0, limits)
        self.port = running.adoptStreamPort(bound.fileno(), bound.family, mux)
        bound.close()
        client = socket.create_connection((LOOPBACK, self.port.getHost().port))
        self.addCleanup(client.close)
        client.sendall(DATA_MAGIC)
        while are_idle(0, backend):
            await next_iteration(running)
        accepted, _ = backend.accept()
        self.addCleanup(accepted.close)
        while are_idle(0, accepted):
            await next_iteration(running)
        return channel, created[0], client, accepted

    async def close_mux(self) -> None:
        all_closed = self.mux.close_all()
        await self.port.stopListening()
        await all_closed

    @waits
    async def test_both_sockets_have_keepalive_and_a_limit_on_stalled_writes(self) -> None:
        for context_type in (SpliceContext, None):
            _, forward, _, _ = await self.open_connection(context_type)
            if isinstance(forward, SplicedConnection):
                both = [forward.up.source, forward.down.source]
            else:
                both = [forward.transport.getHandle(), forward.other.transport.getHandle()]
            for handle in both:
                self.assertEqual(handle.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE), 1, context_type)
                for option, value in (
                    (socket.TCP_NODELAY, 1),
                    (socket.TCP_KEEPIDLE, 1),
                    (socket.TCP_KEEPINTVL, 1),
                    (socket.TCP_KEEPCNT, 3),
                    (TCP_USER_TIMEOUT, 3000),
                ):
                    self.assertEqual(handle.getsockopt(socket.IPPROTO_TCP, option), value, (context_type, option))
            await self.close_mux()

    @waits
    async def test_next_round_resets_both_ends(self) -> None:
        for context_type in (SpliceContext, None):
            channel, _, client, accepted = await self.open_connection(context_type)
            channel.abort_all()
            while channel.open_count:
                await next_iteration(self.mux.clock)
            self.assertEqual(channel.close_counts, {ForwardCloseReason.OLD_ROUND: 1})
            self.assertTrue(poll_for_reset(client) and poll_for_reset(accepted))
            await self.close_mux()

    @waits
    async def test_byte_counters_include_open_and_closed_connections(self) -> None:
        for context_type in (SpliceContext, None):
            channel, _, client, accepted = await self.open_connection(context_type)
            accepted.sendall(b"response")
            while are_idle(0, client):
                await next_iteration(self.mux.clock)
            self.assertEqual((channel.open_count, channel.bytes_up, channel.bytes_down), (1, 4, 8))
            client.close()
            accepted.close()
            while channel.open_count:
                await next_iteration(self.mux.clock)
            self.assertEqual((channel.bytes_up, channel.bytes_down), (4, 8))
            await self.close_mux()


def next_iteration(clock: Any) -> Deferred[None]:
    """Wait for a reactor iteration."""
    return task.deferLater(clock, 0.001)
