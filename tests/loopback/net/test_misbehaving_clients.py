"""Port scans, stalled peers and oversized requests neither affect other clients nor leak resources."""

from __future__ import annotations

import contextlib
import json
import select
import shutil
import socket
import statistics
import subprocess
import time

from flodl_tw.core.wire.framing import (
    CONTROL_MAGIC,
    DATA_MAGIC,
    FRAME_MAGIC,
    JOIN_MAGIC,
    RENDEZVOUS_MAGIC,
    ZERO_KEY,
    FrameKind,
    encode_frame,
)
from flodl_tw.core.wire.messages import Accept, Reject
from flodl_tw.testing import SimulatedClient, make_hello
from tests.loopback.process import (
    LOOPBACK,
    NO_TIMEOUT_SCALE,
    TWISTD,
    WAIT,
    Client,
    ProcessTestCase,
    Twistd,
    body_of,
    head_of,
    is_closed_by_peer,
    read_all,
    reset,
    until,
)

MAGICS = (RENDEZVOUS_MAGIC, DATA_MAGIC, CONTROL_MAGIC, JOIN_MAGIC, b"GET ", b"POST")
NEVER_FORMS = ("--target-ranks", "1000000", "--min-rank-start", "1000000")
LAG = 0.25
"""Scheduling slack in seconds."""
SLACK_KIB = 1536
"""Allowed memory growth after warm-up: 1 MiB plus CPython's arena rounding."""


def frame_header(length: int) -> bytes:
    """Return the join magic and a frame header that declares ``length`` bytes."""
    return (
        JOIN_MAGIC + FRAME_MAGIC + (4).to_bytes(4, "little") + bytes(8) + b"\x07\0\0\0" + length.to_bytes(4, "little")
    )


def log_lines(controller: Twistd) -> list[str]:
    return controller.log.splitlines()


def drop_counts(controller: Twistd) -> dict[str, int]:
    """Return the number of dropped connections by reason."""
    counts: dict[str, int] = json.loads(body_of(controller.http(b"GET /run.json HTTP/1.0\r\n\r\n")))["connections"][
        "ended"
    ]
    return counts


class DescriptorLimitTests(ProcessTestCase):
    def test_idle_connections_are_evicted_for_requests_and_joins(self) -> None:
        for descriptors in (64, 200):
            with self.subTest(descriptors=descriptors):
                limited = ("sh", "-c", f'ulimit -n {descriptors}; exec "$@"', "sh", *TWISTD)
                controller = self.start("--min-rank-start", "9", scale=NO_TIMEOUT_SCALE, command=limited)
                for _ in range(3 * descriptors):
                    self.connect(controller)
                # The idle connections never time out at this scale, so only eviction frees descriptors.
                self.assertEqual(controller.state()["joined_hosts"], 0)
                self.admit_host(controller, "gpu-a")
                self.assertIn("crowded-out", drop_counts(controller))


class MisbehavingClientTests(ProcessTestCase):
    host_count = 0

    def setUp(self) -> None:
        self.controller = self.share(*NEVER_FORMS, scale=NO_TIMEOUT_SCALE)
        self.controller.warm_up()
        self.idle_descriptors = self.wait_until_idle()

    def start_own_controller(self) -> None:
        """Replace the shared controller, whose log may still receive the lines of earlier tests."""
        self.controller = self.start(*NEVER_FORMS, scale=NO_TIMEOUT_SCALE)
        self.idle_descriptors = self.wait_until_idle()

    def wait_until_idle(self) -> int:
        """Wait for the hosts of earlier tests to leave, and return the descriptor count."""
        self.controller.wait_for_state(joined_hosts=0)
        # Logging is asynchronous, and tests compare the log before and after.
        until(lambda: ": 0 ranks" in self.last_status_line(), "the log line of the last member")
        # The status request's connection may still be open.
        return min(self.controller.descriptors() for _ in range(50))

    def last_status_line(self) -> str:
        """Return the last log line that reports the rank count."""
        return next((line for line in reversed(self.controller.log.splitlines()) if "(quorum" in line), "")

    def assert_descriptors_released(self) -> None:
        until(lambda: self.controller.descriptors() <= self.idle_descriptors, "the descriptors to close")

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

    def send_and_close(self, data: bytes, how: str) -> None:
        """Connect, send ``data``, and close with FIN or RST."""
        client = socket.create_connection((LOOPBACK, self.controller.port), WAIT)
        if data:
            client.sendall(data)
        reset(client) if how == "RST" else client.close()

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

    def test_port_scan_leaves_log_state_and_descriptors_unchanged(self) -> None:
        self.start_own_controller()
        hello = SimulatedClient().hello(make_hello("never"))
        parts = [magic[:size] for magic in MAGICS for size in range(4)]
        parts += [JOIN_MAGIC, b"GET ", b"POST", hello[:28], hello[:-1]]
        before, lines = self.controller.state(), log_lines(self.controller)
        for number in range(1000):
            self.send_and_close(parts[number % len(parts)], "RST" if number % 2 else "FIN")
        self.assert_descriptors_released()
        self.assertEqual(log_lines(self.controller), lines)
        after = self.controller.state()
        for key in ("window_remaining_secs", "cap_remaining_secs"):
            del before[key], after[key]
        self.assertEqual(after, before)

    def test_600_health_checks_are_counted_and_not_logged(self) -> None:
        self.start_own_controller()
        lines = log_lines(self.controller)
        before = drop_counts(self.controller).get("before-channel", 0)
        for number in range(600):
            self.send_and_close(b"", "RST" if number % 2 else "FIN")
        self.assert_descriptors_released()
        until(lambda: drop_counts(self.controller).get("before-channel", 0) - before == 600, "600 counts")
        self.assertEqual(log_lines(self.controller), lines)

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

    def test_hello_over_frame_size_limit_is_dropped(self) -> None:
        # The shared controller would delay this log line by a minute, as a repeat of other tests' bad frames.
        controller = self.start()
        client = self.connect(
            controller, data=SimulatedClient().hello(make_hello("never", gpus=("",) * 100_000))[:4096]
        )
        self.assertTrue(is_closed_by_peer(client))
        controller.wait_for_log("payload of 100")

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

    def test_headers_over_size_limit_get_431(self) -> None:
        line = b"X-Line: 0123456789abcdef\r\n"
        response = self.controller.http(b"GET / HTTP/1.1\r\nHost: localhost\r\n" + line * 640)
        self.assertTrue(response.startswith(b"HTTP/1.1 431 "), response)

    def test_oversized_content_length_gets_413_before_body_is_sent(self) -> None:
        response = self.controller.http(
            b"POST /start HTTP/1.1\r\nHost: localhost\r\nContent-Length: 1000000000\r\n\r\n"
        )
        self.assertTrue(response.startswith(b"HTTP/1.1 413 "), response)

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

    def test_disconnect_during_large_response_is_handled(self) -> None:
        for number in range(40):
            self.assertIsInstance(
                self.connect_client(self.controller).join(f"gpu-{number}", 1, gpus=("z" * 250,) * 200), Accept
            )
        for how in ("FIN", "RST"):
            client = socket.socket()
            client.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
            client.connect((LOOPBACK, self.controller.port))
            client.sendall(b"GET /state.json HTTP/1.0\r\n\r\n")
            client.recv(1000)
            reset(client) if how == "RST" else client.close()
        self.assertEqual(self.controller.state()["joined_hosts"], 40)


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


class HttpClientTests(ProcessTestCase):
    controller: Twistd

    def setUp(self) -> None:
        self.controller = self.start("--start", "manual", "--min-rank-start", "1")

    def post(self, *headers: str, version: str = "1.1", query: str = "") -> tuple[int, dict[str, object]]:
        """Send ``POST /start`` and return the status and body."""
        lines = [f"POST /start{query} HTTP/{version}", *headers, "Content-Length: 0", "", ""]
        response = self.controller.http("\r\n".join(lines).encode())
        return int(head_of(response).split()[1]), json.loads(body_of(response))

    def test_start_refuses_cross_site_requests_and_accepts_local_ones(self) -> None:
        host = self.admit_host(self.controller, "gpu-a")
        port = self.controller.port
        for headers in (
            ("Host: evil.example:29500",),
            (f"Host: 127.0.0.1:{port}", "Origin: http://evil.example"),
            (f"Host: 127.0.0.1:{port}", "Origin: null"),
            (f"Host: 127.0.0.1:{port}", "Sec-Fetch-Site: cross-site"),
            ("Host: evil.example", "Content-Type: application/x-www-form-urlencoded"),
        ):
            with self.subTest(headers=headers):
                self.assertEqual(self.post(*headers)[0], 403)
        with self.subTest("two hosts"):
            self.assertEqual(self.post(f"Host: 127.0.0.1:{port}", "Host: evil.example")[0], 400)
        for method in ("GET", "HEAD", "PUT", "DELETE"):
            with self.subTest(method=method):
                head = head_of(self.controller.http(f"{method} /start HTTP/1.0\r\n\r\n".encode()))
                self.assertTrue(head.split("\r\n")[0].endswith("405 Method Not Allowed"), head)
                self.assertIn("\r\nallow: post", head.lower())
        smuggled = b"POST /nowhere HTTP/1.0\r\nContent-Length: 400\r\n\r\n" + SimulatedClient().hello(
            make_hello("gpu-x")
        )
        response = self.controller.http(smuggled + bytes(400))
        self.assertTrue(response.startswith(b"HTTP/1.1 404 ") or response.startswith(b"HTTP/1.0 404 "), response)
        self.assertTrue(
            is_closed_by_peer(self.connect(self.controller, data=JOIN_MAGIC + b"POST /start HTTP/1.0\r\n\r\n"))
        )
        state = self.controller.state()
        self.assertEqual((state["phase"], state["start_armed"], state["joined_hosts"]), ("staging", False, 1))
        status, body = self.post(version="1.0")
        self.assertEqual((status, body), (200, {"armed": True, "joined_ranks": 1, "min_rank_start": 1}))
        self.assertEqual(type(host.next()).__name__, "WorldFormed")

    def test_token_is_accepted_with_any_host_header(self) -> None:
        host = self.admit_host(self.controller, "gpu-a")
        assert host.protocol.salt is not None
        status, _ = self.post("Host: evil.example:29500", query=f"?token={host.protocol.salt.hex()}")
        self.assertEqual(status, 200)
        self.assertNotIn(host.protocol.salt.hex(), self.controller.log)

    def test_curl_gets_the_state(self) -> None:
        curl = shutil.which("curl")
        if curl is None:
            self.skipTest("curl is not installed")
        url = f"http://127.0.0.1:{self.controller.port}/state.json"
        for options in ((), ("--http1.0",), ("--head",)):
            with self.subTest(options=options):
                done = subprocess.run(
                    [curl, "-sS", "--noproxy", "*", "--max-time", "5", *options, url],
                    capture_output=True,
                    text=True,
                )
                self.assertEqual((done.returncode, done.stderr), (0, ""))
                if "--head" in options:
                    self.assertRegex(done.stdout, r"(?i)\AHTTP/1\.1 200 [\s\S]*content-length: [1-9]")
                else:
                    self.assertEqual(json.loads(done.stdout)["phase"], "waiting")
