"""Stalled forwarded connections neither fill the controller's memory nor delay its shutdown."""

from __future__ import annotations

import errno
import select
import signal
import socket
import tempfile
import threading
import time

from flodl_tw.core.wire.framing import DATA_MAGIC
from flodl_tw.limits import SHUTDOWN_SECS
from tests.loopback.process import (
    NO_TIMEOUT_SCALE,
    SLACK_SECS,
    TWISTD,
    WAIT,
    ProcessTestCase,
    is_closed_by_peer,
    read_all,
    reset,
    until,
)
from tests.support.blocking_sockets import (
    endpoint,
    listener,
    read_exactly,
    was_reset,
)
from tests.support.forwarding import (
    GROWTH_KIB,
    ForwardCase,
    Forwarder,
    ForwardOptionCase,
    TransportForwarder,
    fill,
    push,
    read_digest,
    wait_for_cleanup,
)

SCALE = 0.1


class BackPressureTests(ForwardCase):
    def test_stalled_backend_throttles_client_without_data_loss(self) -> None:
        client, accepted = self.pair()
        before = self.controller.resident_kib()
        total_sent, digest = push(client, 1.5)
        self.assertLess(self.controller.resident_kib() - before, GROWTH_KIB)
        self.assertGreater(total_sent, 0)
        self.assertEqual(read_digest(accepted, total_sent), digest)
        accepted.sendall(b"and now?")
        self.assertEqual(read_exactly(client, 8), b"and now?")

    def test_stalled_client_throttles_backend_without_data_loss(self) -> None:
        client, accepted = self.pair()
        before = self.controller.resident_kib()
        total_sent, digest = push(accepted, 1.5)
        self.assertLess(self.controller.resident_kib() - before, GROWTH_KIB)
        self.assertGreater(total_sent, 0)
        accepted.close()
        self.assertEqual(read_digest(client, total_sent), digest)
        self.assertEqual(client.recv(1), b"")


class TransportBackPressureTests(BackPressureTests):
    kind = TransportForwarder


class UnavailableBackendTests(ProcessTestCase):
    def create_full_backend(self) -> socket.socket:
        """Return a backend with a full accept queue, so that connection attempts hang."""
        backend = listener(0)
        self.addCleanup(backend.close)
        self.fillers = []
        for _ in range(3):
            filler = socket.socket()
            filler.setblocking(False)
            self.assertEqual(filler.connect_ex(backend.getsockname()), errno.EINPROGRESS)
            self.addCleanup(filler.close)
            self.fillers.append(filler)
        self.assertEqual(len(select.select([], self.fillers, [], 0.1)[1]), 1, "the backlog must hold one connection")
        return backend

    def drain_backlog(self, backend: socket.socket) -> None:
        """Empty the backend's accept queue."""
        for filler in self.fillers:
            filler.close()
        accepted, _ = backend.accept()
        accepted.close()

    def test_unresponsive_backend_times_out(self) -> None:
        backend = self.create_full_backend()
        controller = self.start("--data", endpoint(backend), scale=SCALE)
        controller.state()
        before = controller.descriptors()
        started_at = time.monotonic()
        self.assertTrue(was_reset(self.connect(controller, data=DATA_MAGIC)))
        self.assertGreater(time.monotonic() - started_at, 0.9)
        # Unscaled it would be 5 s.
        self.assertLess(time.monotonic() - started_at, 5)
        line = controller.wait_for_log("unreachable")
        # The message must not contain Python reprs.
        self.assertNotIn("Address(", line)
        self.assertNotIn("()", line)
        self.assertIn("1 s", line)
        until(lambda: controller.descriptors() <= before, "the descriptors to close")

    def test_early_data_stays_in_kernel_until_backend_connects(self) -> None:
        backend = self.create_full_backend()
        controller = self.start("--data", endpoint(backend), scale=NO_TIMEOUT_SCALE)
        controller.warm_up()
        before = controller.resident_kib()
        client = self.connect(controller, data=DATA_MAGIC)
        total_sent, digest = push(client, 0.5)
        client.shutdown(socket.SHUT_WR)
        self.assertGreater(total_sent, 100_000)
        self.assertLess(controller.resident_kib() - before, 2048)
        self.drain_backlog(backend)
        while True:
            accepted, _ = backend.accept()
            self.addCleanup(accepted.close)
            accepted.settimeout(WAIT)
            # Skip filler connections, which send no data.
            if accepted.recv(4) == DATA_MAGIC:
                break
        self.assertEqual(read_digest(accepted, total_sent), digest)
        # The early half-close is forwarded too, and the other direction stays open.
        self.assertEqual(accepted.recv(1), b"")
        accepted.sendall(b"response")
        accepted.close()
        self.assertEqual(read_all(client), b"response")

    def test_no_leak_when_clients_disconnect_before_backend_connects(self) -> None:
        backend = self.create_full_backend()
        controller = self.start("--data", endpoint(backend), scale=SCALE)
        controller.state()
        before = controller.descriptors()
        for number in range(40):
            client = self.connect(controller, data=DATA_MAGIC + b"x" * 1000)
            controller.state()
            (reset if number % 2 else socket.socket.close)(client)
        wait_for_cleanup(controller, before)

    def test_full_unix_backend_resets_clients_without_leak(self) -> None:
        directory = tempfile.TemporaryDirectory(prefix="flodl-tw-")
        self.addCleanup(directory.cleanup)
        backend = listener(0, socket.AF_UNIX, f"{directory.name}/full")
        self.addCleanup(backend.close)
        filler = socket.socket(socket.AF_UNIX)
        self.addCleanup(filler.close)
        filler.connect(backend.getsockname())
        controller = self.start("--data", endpoint(backend), scale=SCALE)
        controller.state()
        before = controller.descriptors()
        for _ in range(5):
            self.assertTrue(was_reset(self.connect(controller, data=DATA_MAGIC)))
        controller.wait_for_log("unreachable")
        self.assertEqual(controller.log.count("unreachable"), 1)
        until(lambda: controller.descriptors() <= before, "the descriptors to close")

    def test_pending_backend_connections_do_not_delay_sigterm(self) -> None:
        backend = self.create_full_backend()
        controller = self.start("--data", endpoint(backend), scale=NO_TIMEOUT_SCALE)
        for _ in range(3):
            self.connect(controller, data=DATA_MAGIC)
        controller.state()
        started_at = time.monotonic()
        self.assertEqual(controller.stop(signal.SIGTERM), -signal.SIGTERM)
        self.assertLess(time.monotonic() - started_at, SHUTDOWN_SECS + SLACK_SECS)


class ShutdownTests(ProcessTestCase):
    def test_stalled_connections_do_not_delay_sigterm(self) -> None:
        forwarder = Forwarder()
        self.addCleanup(forwarder.close)
        pairs = [forwarder.pair(name) for name in ("data", "control", "rendezvous") for _ in range(2)]
        for pair in pairs:
            for end in pair:
                self.addCleanup(end.close)
        fill([pair[number % 2] for number, pair in enumerate(pairs)])
        idle = forwarder.pair()
        for end in idle:
            self.addCleanup(end.close)
        started_at = time.monotonic()
        self.assertEqual(forwarder.controller.stop(signal.SIGTERM), -signal.SIGTERM)
        self.assertLess(time.monotonic() - started_at, SHUTDOWN_SECS + SLACK_SECS)
        self.assert_no_traceback(forwarder.controller)
        for end in idle:
            self.assertTrue(is_closed_by_peer(end))


class SpliceOptionTests(ForwardOptionCase):
    def test_shutdown_waits_only_until_connections_close(self) -> None:
        backend = self.backend()
        controller = self.forwarder(endpoint(backend), "--forward-grace", "60")
        client, accepted = self.pair(controller, backend)
        controller.send_signal(signal.SIGTERM)
        controller.wait_for_log("60 s for forwarded")
        threading.Timer(0.5, lambda: (client.sendall(b"the last"), client.close())).start()
        self.assertEqual(read_all(accepted), b"the last")
        accepted.close()
        started_at = time.monotonic()
        self.assertEqual(controller.wait(), -signal.SIGTERM)
        self.assertLess(time.monotonic() - started_at, SLACK_SECS)

    def test_connection_is_closed_when_forward_grace_expires(self) -> None:
        backend = self.backend()
        controller = self.forwarder(endpoint(backend), "--forward-grace", "1")
        _, accepted = self.pair(controller, backend)
        started_at = time.monotonic()
        self.assertEqual(controller.stop(), -signal.SIGTERM)
        self.assertGreaterEqual(time.monotonic() - started_at, 1)
        self.assertTrue(accepted.recv(1) == b"")


class TransportOptionTests(SpliceOptionTests):
    command = (*TWISTD, "--reactor=asyncio")
