"""Half-closed connections, and peers that neither read nor close."""

from __future__ import annotations

import socket

from flodl_tw.core.wire.messages import Abort, Accept, Reject, WorldFormed
from flodl_tw.testing import SimulatedClient, make_hello
from tests.loopback.process import (
    LOOPBACK,
    NO_TIMEOUT_SCALE,
    WAIT,
    ProcessTestCase,
    body_of,
    head_of,
    is_closed_by_peer,
    read_all,
    until,
)


class HalfCloseTests(ProcessTestCase):
    def setUp(self) -> None:
        self.controller = self.share("--min-rank-start", "1000000", scale=NO_TIMEOUT_SCALE)
        self.controller.wait_for_state(joined_hosts=0)

    def send_and_half_close(self, data: bytes) -> socket.socket:
        """Connect, send ``data``, and shut down the write side."""
        client = self.connect(self.controller, data=data)
        client.shutdown(socket.SHUT_WR)
        return client

    def test_http_client_receives_complete_response(self) -> None:
        for path, status in (("/state.json", 200), ("/", 200), ("/nowhere", 404)):
            with self.subTest(path=path):
                response = read_all(
                    self.send_and_half_close(f"GET {path} HTTP/1.1\r\nHost: localhost\r\n\r\n".encode())
                )
                self.assertEqual(int(head_of(response).split()[1]), status)
                self.assertIn(f"content-length: {len(body_of(response))}", head_of(response).lower())
                self.assertTrue(body_of(response).endswith(b"}"))

    def test_large_response_is_not_truncated(self) -> None:
        for number in range(50):
            self.admit_host(self.controller, f"gpu-{number}", 1, gpus=("x" * 250,) * 200)
        # A small receive window keeps the response in flight long after the FIN.
        client = socket.socket()
        self.addCleanup(client.close)
        client.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 8192)
        client.settimeout(WAIT)
        client.connect((LOOPBACK, self.controller.port))
        client.sendall(b"GET /state.json HTTP/1.1\r\nHost: localhost\r\n\r\n")
        client.shutdown(socket.SHUT_WR)
        response = read_all(client)
        self.assertGreater(len(response), 2_500_000)
        self.assertIn(f"content-length: {len(body_of(response))}", head_of(response).lower())
        self.assertTrue(body_of(response).endswith(b"]}"))

    def test_incomplete_handshake_is_closed(self) -> None:
        hello = SimulatedClient().hello(make_hello("never"))
        for data in (
            b"",
            b"G",
            b"\xe3\x17\x0d",
            hello[:4],
            hello[:20],
            hello[:-1],
            b"GET ",
            b"GET / HTTP/1.1\r\nHost: x",
        ):
            with self.subTest(data=data):
                self.assertTrue(is_closed_by_peer(self.send_and_half_close(data)))

    def test_joined_host_is_removed_from_window(self) -> None:
        host = self.admit_host(self.controller, "gpu-a", 2)
        self.assertEqual(self.controller.state()["joined_ranks"], 2)
        host.socket.shutdown(socket.SHUT_WR)
        self.assertEqual(host.read_remaining(), [])
        self.controller.wait_for_state(joined_ranks=0, joined_hosts=0)
        self.admit_host(self.controller, "gpu-a", 1)

    def test_hello_followed_by_eof_is_accepted_then_removed(self) -> None:
        host = self.connect_client(self.controller)
        host.socket.sendall(host.protocol.hello(make_hello("gpu-a")))
        host.socket.shutdown(socket.SHUT_WR)
        (response,) = host.read_remaining()
        self.assertIsInstance(response, Accept)
        self.controller.wait_for_state(joined_hosts=0)

    def test_reject_reaches_its_peer_before_the_close(self) -> None:
        self.admit_host(self.controller, "gpu-a")
        for after in (b"", b"unexpected trailing bytes." * 1000):
            with self.subTest(after=len(after)):
                host = self.connect_client(self.controller)
                host.socket.sendall(host.protocol.hello(make_hello("gpu-a")) + after)
                response = host.next()
                assert isinstance(response, Reject)
                self.assertTrue(response.reason.startswith("duplicate-host: "), response.reason)
                self.assertTrue(is_closed_by_peer(host.socket))

    def test_rejected_peer_that_never_reads_is_disconnected(self) -> None:
        self.admit_host(self.controller, "gpu-a")
        self.controller.state()
        baseline = self.controller.descriptors()
        before = self.controller.log.count("refused host 'none-")
        stuck = []
        for number in range(10):
            client = socket.socket()
            self.addCleanup(client.close)
            client.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 1)
            client.connect((LOOPBACK, self.controller.port))
            client.sendall(SimulatedClient().hello(make_hello(f"none-{number}", 0, gpus=("w" * 255,) * 100)))
            stuck.append(client)
        until(lambda: self.controller.log.count("refused host 'none-") == before + 10, "the refusals")
        until(lambda: self.controller.descriptors() <= baseline, "the refused connections to close")


class HalfCloseAfterFormationTests(ProcessTestCase):
    def test_half_close_before_ranks_exit_fails_run(self) -> None:
        controller = self.start("--target-ranks", "2")
        hosts = [self.admit_host(controller, name) for name in ("gpu-a", "gpu-b")]
        for host in hosts:
            self.assertIsInstance(host.next(), WorldFormed)
        hosts[0].socket.shutdown(socket.SHUT_WR)
        (abort,) = hosts[1].read_remaining()
        assert isinstance(abort, Abort)
        self.assertIn("'gpu-a'", abort.reason)
        self.assertIn("closed", abort.reason)
        self.assertEqual(controller.wait(), 1)

    def test_half_close_after_exit_reports_completes_run(self) -> None:
        controller = self.start("--target-ranks", "2")
        host = self.admit_host(controller, "gpu-a", 2)
        self.assertIsInstance(host.next(), WorldFormed)
        host.socket.sendall(host.protocol.encode_exit(0, 0) + host.protocol.encode_exit(1, 0))
        host.socket.shutdown(socket.SHUT_WR)
        self.assertEqual(host.read_remaining(), [])
        self.assertEqual(controller.wait(), 0)
