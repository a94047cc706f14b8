"""Stalled peers and oversized requests cost the controller little time and memory, and meet its deadlines."""

from __future__ import annotations

import contextlib
import select
import socket
import statistics
import time

from flodl_tw.core.wire.framing import (
    FRAME_MAGIC,
    JOIN_MAGIC,
    ZERO_KEY,
    FrameKind,
    encode_frame,
)
from flodl_tw.core.wire.messages import Accept, Reject
from flodl_tw.testing import SimulatedClient, make_hello
from tests.loopback.process import (
    LOOPBACK,
    WAIT,
    Client,
    ProcessTestCase,
    is_closed_by_peer,
    read_all,
    until,
)
from tests.support.idle_controller import IdleControllerTestCase, log_lines

LAG = 0.25
"""Scheduling slack in seconds."""
SLACK_KIB = 1536
"""Allowed memory growth after warm-up: 1 MiB plus CPython's arena rounding."""


def frame_header(length: int) -> bytes:
    """Return the join magic and a frame header that declares ``length`` bytes."""
    return (
        JOIN_MAGIC + FRAME_MAGIC + (4).to_bytes(4, "little") + bytes(8) + b"\x07\0\0\0" + length.to_bytes(4, "little")
    )


class MisbehavingClientTests(IdleControllerTestCase):
    host_count = 0

    def join_secs(self) -> float:
        """Join a new host and return the seconds from connect to Accept."""
        type(self).host_count += 1
        name = f"host-{self.host_count}"
        started_at = time.perf_counter()
        client = Client(self.controller.port)
        response = client.join(name)
        elapsed = time.perf_counter() - started_at
        self.addCleanup(client.close)
        self.assertIsInstance(response, Accept)
        return elapsed

    def test_500_stalled_peers_do_not_slow_joins(self) -> None:
        baseline = [self.join_secs() for _ in range(25)]
        hello = SimulatedClient().hello(make_hello("never"))
        for count, data in ((300, b""), (100, hello[:40]), (100, b"GET /state.json HTTP/1.1\r\nHost: ")):
            for _ in range(count):
                self.connect(self.controller, data=data)
        loaded = [self.join_secs() for _ in range(25)]
        self.assertGreater(self.controller.descriptors(), 500)
        # Sub-millisecond timings are noisy on a loaded machine.
        self.assertLess(statistics.median(loaded), 4 * statistics.median(baseline) + LAG)

    def test_declared_frame_length_is_not_preallocated(self) -> None:
        for length in (0xFFFFFFFF, 0x7FFFFFFF, 64 * 1024 + 1):
            with self.subTest(length=length):
                self.assertTrue(is_closed_by_peer(self.connect(self.controller, data=frame_header(length))))
        warm = self.controller.resident_kib()
        for _ in range(20):
            for length in (0xFFFFFFFF, 0x7FFFFFFF, 64 * 1024 + 1):
                self.assertTrue(is_closed_by_peer(self.connect(self.controller, data=frame_header(length))))
        # Incomplete frames of the maximum size stay buffered until the hello deadline.
        silent = [self.connect(self.controller, data=frame_header(64 * 1024) + bytes(60 * 1024)) for _ in range(4)]
        self.controller.state()
        self.assertLess(self.controller.resident_kib() - warm, SLACK_KIB)
        for client in silent:
            client.close()
        self.assert_descriptors_released()

    def test_hello_with_too_many_labels_or_devices_is_rejected(self) -> None:
        many_labels = b"\0\x05never\x01\0" + b"\xfc" + (100_000).to_bytes(4, "little")
        rows = (
            ("malformed", encode_frame(ZERO_KEY, 4, FrameKind.JOIN, many_labels + bytes(1000))),
            ("bad-label", SimulatedClient().hello(make_hello("never", gpus=("",) * 60_000))[4:]),
            ("too-many-devices", SimulatedClient().hello(make_hello("never", local_devices=bytes(300)))[4:]),
        )
        for round_ in range(2):
            warm = self.controller.resident_kib()
            for code, frame in rows:
                with self.subTest(code=code):
                    client = self.connect_client(self.controller)
                    client.socket.sendall(JOIN_MAGIC + frame)
                    (response,) = client.read_remaining()
                    assert isinstance(response, Reject)
                    self.assertEqual(response.reason.partition(":")[0], code)
            if round_:
                self.assertLess(self.controller.resident_kib() - warm, SLACK_KIB)
        self.assertEqual(self.controller.state()["joined_hosts"], 0)

    def test_too_many_header_lines_are_refused(self) -> None:
        client = self.connect(self.controller)
        warm = self.controller.resident_kib()
        response = b""
        try:
            client.sendall(b"GET / HTTP/1.1\r\n" + b"X-Line: 1\r\n" * 100_000)
            response = read_all(client)
        except OSError:
            # The server closed the connection while the client was still sending.
            pass
        if response:
            self.assertTrue(response.startswith(b"HTTP/1.1 431 "), response)
        self.controller.wait_for_log("500 lines")
        self.assertLess(self.controller.resident_kib() - warm, SLACK_KIB)

    def test_unread_pipelined_responses_use_bounded_memory(self) -> None:
        hosts = []
        for number in range(32):
            hosts.append(self.connect_client(self.controller))
            self.assertIsInstance(hosts[-1].join(f"gpu-{number}", 8, gpus=("y" * 200,) * 8), Accept)
        self.assertEqual(self.controller.state()["joined_ranks"], 256)
        warm = self.controller.resident_kib()
        greedy = socket.socket()
        self.addCleanup(greedy.close)
        greedy.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
        greedy.connect((LOOPBACK, self.controller.port))
        greedy.settimeout(2)
        with contextlib.suppress(OSError):
            greedy.sendall(b"GET /state.json HTTP/1.1\r\nHost: localhost\r\n\r\n" * 10_000)
        self.assertEqual(self.controller.state()["joined_ranks"], 256)
        self.join_secs()
        self.assertLess(self.controller.resident_kib() - warm, 20 * 1024)


class DeadlineTests(ProcessTestCase):
    def setUp(self) -> None:
        self.controller = self.share("--min-rank-start", "1000000", scale=0.1)

    def test_incomplete_handshakes_time_out_with_one_log_line_per_reason(self) -> None:
        before = log_lines(self.controller)
        hello = SimulatedClient().hello(make_hello("never"))
        rows = (
            (b"", "channel selected within 1 s"),
            (b"\xe3\x17", "channel selected within 1 s"),
            (hello[:40], "hello within 1 s"),
            (b"GET / HT", "HTTP request within 1 s"),
            (b"POST /start HTTP/1.1\r\nContent-Length: 9\r\n\r\nab", "HTTP request within 1 s"),
        )
        clients = [self.connect(self.controller, data=data) for data, _ in rows]
        started_at = time.monotonic()
        for client, (data, _) in zip(clients, rows, strict=True):
            self.assertTrue(is_closed_by_peer(client), data)
        # Unscaled it would be 5 s and more.
        self.assertLess(time.monotonic() - started_at, 5.0)
        for reason in dict.fromkeys(reason for _, reason in rows):
            self.controller.wait_for_log(reason)
        new = log_lines(self.controller)[len(before) :]
        for reason in dict.fromkeys(reason for _, reason in rows):
            # The line may be rate-limited because an earlier test logged the same reason.
            self.assertLessEqual(len([line for line in new if reason in line]), 1, new)

    def test_trickling_bytes_does_not_extend_request_deadline(self) -> None:
        self.controller.state()
        idle_descriptors = self.controller.descriptors()
        started_at = time.monotonic()
        left = {self.connect(self.controller, data=b"GET / HT") for _ in range(50)}
        joins = 0
        while left:
            self.assertLess(time.monotonic() - started_at, WAIT)
            readable, _, _ = select.select(list(left), [], [], 0.1)
            left -= set(readable)
            for client in left:
                try:
                    client.sendall(b"x")
                except OSError:
                    readable.append(client)
            left -= set(readable)
            host = self.connect_client(self.controller)
            self.assertIsInstance(host.join(f"host-{joins}"), Accept)
            host.close()
            joins += 1
        self.assertGreater(time.monotonic() - started_at, 0.9)
        until(lambda: self.controller.descriptors() <= idle_descriptors, "the descriptors to close")


class HalfCloseTests(ProcessTestCase):
    def test_unread_response_hits_write_stall_timeout(self) -> None:
        controller = self.start("--min-rank-start", "1000000", scale=0.1)
        for number in range(60):
            # Join one host at a time, because idle connections time out quickly at this scale.
            self.admit_host(controller, f"gpu-{number}", gpus=("x" * 255,) * 200)
        baseline = controller.descriptors()
        client = socket.socket()
        self.addCleanup(client.close)
        client.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
        client.connect((LOOPBACK, controller.port))
        client.sendall(b"GET /state.json HTTP/1.0\r\n\r\n")
        client.settimeout(WAIT)
        self.assertEqual(client.recv(1, socket.MSG_PEEK), b"H")
        # TCP_USER_TIMEOUT is 3 s here, but the kernel checks it only at the next window probe.
        # Unscaled it would be 30 s.
        until(lambda: controller.descriptors() <= baseline, "the connection to close", 25)
