"""How soon a real ``twistd`` exits after a signal or a missed quorum."""

from __future__ import annotations

import signal
import socket
import time

from flodl_tw.core.wire.messages import Abort
from flodl_tw.limits import SHUTDOWN_SECS
from tests.loopback.process import (
    LOOPBACK,
    NO_TIMEOUT_SCALE,
    SLACK_SECS,
    ProcessTestCase,
    Twistd,
    is_closed_by_peer,
)


class RunLifecycleTests(ProcessTestCase):
    def test_missing_quorum_exits_1(self) -> None:
        controller = self.start(
            "--min-rank-start", "4", "--join-timeout", "5", "--max-join-timeout", "30", scale=0.1, interface=LOOPBACK
        )
        host = self.admit_host(controller, "gpu-a", 2)
        (abort,) = host.read_remaining()
        assert isinstance(abort, Abort)
        self.assertIn("2 of 4 ranks", abort.reason)
        self.assertIn("30 s, scaled to 3 s", abort.reason)
        self.assertEqual(controller.wait(), 1)


class SignalTests(ProcessTestCase):
    def open_idle_clients(self, controller: Twistd) -> list[socket.socket]:
        """Open three silent connections and one that sends half a magic."""
        clients = [self.connect(controller) for _ in range(3)]
        return [*clients, self.connect(controller, data=b"\xe3\x17")]

    def test_idle_clients_do_not_delay_shutdown(self) -> None:
        controller = self.start("--min-rank-start", "8", scale=NO_TIMEOUT_SCALE)
        clients = self.open_idle_clients(controller)
        controller.state()  # The response shows that the earlier connections were accepted.
        started = time.monotonic()
        controller.send_signal(signal.SIGTERM)
        for client in clients:
            self.assertTrue(is_closed_by_peer(client))
        self.assertEqual(controller.wait(), -signal.SIGTERM)
        self.assertLess(time.monotonic() - started, SHUTDOWN_SECS)

    def test_stalled_peers_do_not_block_shutdown(self) -> None:
        controller = self.start("--min-rank-start", "99999", scale=NO_TIMEOUT_SCALE)
        labels = ("x" * 255,) * 200
        hosts = [self.admit_host(controller, f"gpu-{number}", 1, gpus=labels) for number in range(60)]
        self.open_idle_clients(controller)
        # Neither the joined hosts nor these HTTP clients read their data.
        for _ in range(2):
            client = socket.socket()
            self.addCleanup(client.close)
            client.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
            client.connect((LOOPBACK, controller.port))
            client.sendall(b"GET /state.json HTTP/1.0\r\n\r\n")
        self.assertGreater(len(controller.http(b"GET /state.json HTTP/1.0\r\n\r\n")), 3_000_000)
        started = time.monotonic()
        controller.send_signal(signal.SIGTERM)
        self.assertEqual(controller.wait(), -signal.SIGTERM)
        # Only the grace period can end the wait, since all other timeouts are scaled by 100.
        self.assertLess(time.monotonic() - started, SHUTDOWN_SECS + SLACK_SECS)
        self.assert_aborted(hosts[0], "controller.*stopped")

    def test_second_signal_during_shutdown_is_ignored(self) -> None:
        # Twisted logs ReactorNotRunning on a second signal, so the log is not checked.
        controller = Twistd("--min-rank-start", "99999", scale=NO_TIMEOUT_SCALE).listening()
        self.addCleanup(controller.close)
        hosts = [self.admit_host(controller, f"gpu-{number}", 1, gpus=("x" * 255,) * 200) for number in range(60)]
        stuck = socket.socket()
        self.addCleanup(stuck.close)
        stuck.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
        stuck.connect((LOOPBACK, controller.port))
        stuck.sendall(b"GET /state.json HTTP/1.0\r\n\r\n")
        controller.state()
        started = time.monotonic()
        controller.send_signal(signal.SIGTERM)
        self.assert_aborted(hosts[0], "controller.*stopped")
        # Shutdown has started and is waiting for the stalled client.
        controller.send_signal(signal.SIGTERM)
        self.assertEqual(controller.wait(), -signal.SIGTERM)
        self.assertLess(time.monotonic() - started, SHUTDOWN_SECS + SLACK_SECS)

    def test_joined_hosts_do_not_delay_shutdown(self) -> None:
        for number in (signal.SIGTERM, signal.SIGINT):
            with self.subTest(signal=number.name):
                controller = self.start("--min-rank-start", "8", scale=NO_TIMEOUT_SCALE)
                hosts = [self.admit_host(controller, name) for name in ("gpu-a", "gpu-b")]
                started = time.monotonic()
                controller.send_signal(number)
                for host in hosts:
                    self.assert_aborted(host, "controller.*stopped")
                self.assertEqual(controller.wait(), -number)
                # Shutdown did not wait for the grace period.
                self.assertLess(time.monotonic() - started, SHUTDOWN_SECS)
