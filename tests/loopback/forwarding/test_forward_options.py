"""Forwarding options: backend failover, PROXY headers, connection limit and logging."""

from __future__ import annotations

import random
import socket

from flodl_tw.core.wire.framing import DATA_MAGIC
from tests.loopback.process import (
    LOOPBACK,
    TWISTD,
    WAIT,
    Twistd,
    read_all,
    until,
)
from tests.support.blocking_sockets import endpoint, read_exactly, run_in_threads, was_reset
from tests.support.forwarding import ForwardOptionCase
from tests.support.ports import free_port


class SpliceOptionTests(ForwardOptionCase):
    def test_connection_fails_over_to_first_reachable_backend(self) -> None:
        backend = self.backend()
        dead, named = f"tcp:{LOOPBACK}:{free_port()}", f"tcp:localhost:{backend.getsockname()[1]}"
        controller = self.forwarder(f"{dead},unix:/nowhere/at/all,{named}")
        for _ in range(3):
            client, accepted = self.pair(controller, backend)
            accepted.sendall(b"here")
            self.assertEqual(read_exactly(client, 4), b"here")
        self.assertRegex(controller.wait_for_log(f"{dead} is unreachable"), "refused.*: 1 .*other backends")
        controller.wait_for_log("unix:/nowhere/at/all is unreachable")
        # Each dead backend is logged once.
        self.assertEqual(controller.log.count("unreachable"), 2)

    def test_early_data_survives_failover(self) -> None:
        backend = self.backend()
        data = random.Random(1).randbytes(8 << 20)
        dead = f"tcp:{LOOPBACK}:{free_port()}"
        controller = self.forwarder(f"{dead},tcp:localhost:{backend.getsockname()[1]}")
        for _ in range(3):
            client = self.connect(controller)
            with run_in_threads(lambda end=client: end.sendall(DATA_MAGIC + data)):
                accepted, _ = backend.accept()
                self.addCleanup(accepted.close)
                accepted.settimeout(WAIT)
                self.assertTrue(read_exactly(accepted, 4 + len(data)) == DATA_MAGIC + data)

    def test_send_proxy_prepends_client_address(self) -> None:
        backend = self.backend()
        controller = self.forwarder(endpoint(backend), "--send-proxy", "data")
        client = self.connect(controller, data=DATA_MAGIC + b"first")
        accepted, _ = backend.accept()
        self.addCleanup(accepted.close)
        accepted.settimeout(WAIT)
        port = client.getsockname()[1]
        header = b"PROXY TCP4 127.0.0.1 127.0.0.1 %d %d\r\n" % (port, controller.port)
        self.assertEqual(read_exactly(accepted, len(header) + 9), header + DATA_MAGIC + b"first")

    def test_connection_over_max_forwards_is_reset(self) -> None:
        backend = self.backend()
        controller = self.forwarder(endpoint(backend), "--max-forwards", "2")
        first, _ = self.pair(controller, backend), self.pair(controller, backend)
        self.assertTrue(was_reset(self.connect(controller, data=DATA_MAGIC)))
        self.assertRegex(controller.wait_for_log("--max-forwards"), "data channel.* 2 connections")
        for end in first:
            end.close()
        until(lambda: self.is_admitted(controller, backend), "a free connection slot")

    def is_admitted(self, controller: Twistd, backend: socket.socket) -> bool:
        """Return whether a new connection reaches the backend."""
        client = self.connect(controller, data=DATA_MAGIC)
        backend.settimeout(0.2)
        try:
            accepted, _ = backend.accept()
        except TimeoutError:
            return False
        accepted.close()
        client.close()
        return True

    def test_log_forwards_reports_reason_duration_and_bytes(self) -> None:
        backend = self.backend()
        controller = self.forwarder(endpoint(backend), "--log-forwards")
        client, accepted = self.pair(controller, backend)
        client.sendall(b"123")
        accepted.sendall(b"12345")
        self.assertEqual((read_exactly(accepted, 3), read_exactly(client, 5)), (b"123", b"12345"))
        client.close()
        self.assertEqual(read_all(accepted), b"")
        accepted.close()
        line = controller.wait_for_log("data channel, 127.0.0.1:")
        self.assertRegex(line, r": closed after \d+\.\d{3} s, 7 bytes to the backend, 5 back")


class TransportOptionTests(SpliceOptionTests):
    command = (*TWISTD, "--reactor=asyncio")
