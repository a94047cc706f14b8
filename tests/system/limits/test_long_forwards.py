"""Forwarded channels with large transfers, and with peers that stay silent until a deadline has passed."""

from __future__ import annotations

import hashlib
import random
import socket
import threading
import time

from tests.loopback.process import SLACK_SECS, read_all
from tests.support.blocking_sockets import MIB, poll_for_reset, read_exactly, run_in_threads, was_reset
from tests.support.forwarding import (
    GROWTH_KIB,
    MAGICS,
    ForwardCase,
    Forwarder,
    TransportForwarder,
    are_idle,
    push,
    read_digest,
)

TCP_LINGER2 = 8
TCP_REPAIR = 19
SCALE = 0.1
MAX_DETECTION_SECS = 20.0
"""Seconds allowed for a 3 s scaled deadline plus kernel timers and load; less than the unscaled 30 s."""


def close_silently(sock: socket.socket) -> None:
    """Close without FIN or RST, like a host that loses power. Requires CAP_NET_ADMIN."""
    sock.setsockopt(socket.IPPROTO_TCP, TCP_REPAIR, 1)
    sock.close()


def can_close_silently() -> bool:
    with socket.socket() as trial:
        try:
            trial.setsockopt(socket.IPPROTO_TCP, TCP_REPAIR, 1)
        except OSError:
            return False
    return True


class ShortTimeoutForwarder(Forwarder):
    def __init__(self) -> None:
        super().__init__(scale=SCALE)


class TransferTests(ForwardCase):
    def test_64_mib_echo_is_intact(self) -> None:
        for name in ("data", "control"):
            with self.subTest(name=name):
                client, accepted = self.pair(name)
                data = random.Random(4).randbytes(64 * MIB)
                before = self.controller.resident_kib()

                def echo(end: socket.socket = accepted) -> None:
                    while part := end.recv(MIB):
                        end.sendall(part)
                    end.shutdown(socket.SHUT_WR)

                def send(end: socket.socket = client, data: bytes = data) -> None:
                    sizes, offset = random.Random(5), 0
                    while offset < len(data):
                        size = sizes.choice((1, 100, 65536, 300_000, MIB))
                        end.sendall(data[offset : offset + size])
                        offset += size
                    end.shutdown(socket.SHUT_WR)

                with run_in_threads(echo, send):
                    self.assertEqual(read_digest(client, len(data)), hashlib.sha256(data).hexdigest())
                    self.assertEqual(client.recv(1), b"")
                self.assertLess(self.controller.resident_kib() - before, GROWTH_KIB)


class TransportTransferTests(TransferTests):
    kind = TransportForwarder


class BackPressureTests(ForwardCase):
    def test_256_mib_transfer_uses_bounded_memory(self) -> None:
        client, accepted = self.pair()
        before = self.controller.resident_kib()
        block = bytes(MIB)
        with run_in_threads(lambda: [client.sendall(block) for _ in range(256)]):
            left = 256 * MIB
            buffer = bytearray(MIB)
            while left:
                left -= accepted.recv_into(buffer, min(left, MIB))
        self.assertLess(self.controller.resident_kib() - before, GROWTH_KIB)

    def test_heavy_forwarding_does_not_starve_joins_or_requests(self) -> None:
        stop = threading.Event()
        block = bytes(MIB)

        def send(end: socket.socket) -> None:
            while not stop.is_set():
                end.sendall(block)
            end.close()

        def sink(end: socket.socket) -> None:
            buffer = bytearray(MIB)
            while end.recv_into(buffer):
                pass

        pairs = [self.pair() for _ in range(3)]
        bodies = [lambda end=client: send(end) for client, _ in pairs]
        bodies += [lambda end=accepted: sink(end) for _, accepted in pairs]
        longest = 0.0
        with run_in_threads(*bodies):
            try:
                for number in range(20):
                    started_at = time.monotonic()
                    self.controller.state()
                    host = self.admit_host(self.controller, f"host-{number}")
                    longest = max(longest, time.monotonic() - started_at)
                    host.close()
            finally:
                stop.set()
        self.assertLess(longest, SLACK_SECS)


class TransportBackPressureTests(BackPressureTests):
    kind = TransportForwarder


class IdleForwarder(ShortTimeoutForwarder):
    """Holds idle, half-closed and stalled connections for longer than every scaled deadline."""

    def __init__(self) -> None:
        super().__init__()
        # The longest deadlines that apply are keepalive (1 s + 3 probes of 1 s) and a stalled write (3 s).
        self.idle = [self.pair(name) for name in MAGICS]
        self.shut = [self.pair() for _ in range(2)]
        for number, pair in enumerate(self.shut):
            pair[number].shutdown(socket.SHUT_WR)
            assert pair[1 - number].recv(1) == b""
        self.stalled = self.pair()
        push(self.stalled[0], 0.3)
        waiting = [self.shut[0][0], self.shut[1][1], *(end for pair in self.idle for end in pair)]
        self.stayed_idle = are_idle(6.2, *waiting)

    def close(self) -> None:
        for pair in (*self.idle, *self.shut, self.stalled):
            for end in pair:
                end.close()
        super().close()


class IdleTests(ForwardCase):
    kind = IdleForwarder
    forwarder: IdleForwarder

    def test_idle_forward_outlives_every_deadline(self) -> None:
        self.assertTrue(self.forwarder.stayed_idle)
        for client, accepted in self.forwarder.idle:
            client.sendall(b"still there?")
            self.assertEqual(read_exactly(accepted, 12), b"still there?")
            accepted.sendall(b"yes")
            self.assertEqual(read_exactly(client, 3), b"yes")

    def test_half_closed_connection_outlives_every_deadline(self) -> None:
        (shut, accepted), (client, shut_backend) = self.forwarder.shut
        accepted.sendall(b"late response")
        accepted.close()
        self.assertEqual(read_all(shut), b"late response")
        client.sendall(b"late request")
        client.close()
        self.assertEqual(read_all(shut_backend), b"late request")

    def test_stalled_write_timeout_resets_both_peers(self) -> None:
        # Only a write with no progress times out. Idle connections and slow readers do not.
        client, accepted = self.forwarder.stalled
        self.assertTrue(poll_for_reset(client, MAX_DETECTION_SECS))
        # TCP_USER_TIMEOUT sends no RST, so the reader sees the reset only when it resumes.
        self.assertTrue(was_reset(accepted))


class KeepaliveTests(ForwardCase):
    kind = ShortTimeoutForwarder

    def pair_or_skip(self) -> tuple[socket.socket, socket.socket]:
        """Return a socket pair, or skip the test if TCP_REPAIR is not permitted."""
        if not can_close_silently():
            self.skipTest("TCP_REPAIR needs CAP_NET_ADMIN")
        return self.pair()

    def test_unreachable_client_resets_backend(self) -> None:
        client, accepted = self.pair_or_skip()
        close_silently(client)
        self.assertTrue(was_reset(accepted, MAX_DETECTION_SECS))

    def test_unreachable_backend_resets_client(self) -> None:
        client, accepted = self.pair_or_skip()
        close_silently(accepted)
        self.assertTrue(was_reset(client, MAX_DETECTION_SECS))

    def test_closed_client_resets_idle_backend(self) -> None:
        # A close looks like a half-close until the client's kernel drops the socket a second later.
        client, accepted = self.pair()
        client.setsockopt(socket.IPPROTO_TCP, TCP_LINGER2, 1)
        client.close()
        self.assertEqual(accepted.recv(1), b"")
        self.assertTrue(poll_for_reset(accepted, MAX_DETECTION_SECS))
