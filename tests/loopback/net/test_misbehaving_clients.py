"""Port scans, stalled peers and oversized requests neither affect other clients nor leak resources."""

from __future__ import annotations

import json
import shutil
import socket
import subprocess

from flodl_tw.core.wire.framing import (
    CONTROL_MAGIC,
    DATA_MAGIC,
    JOIN_MAGIC,
    RENDEZVOUS_MAGIC,
)
from flodl_tw.core.wire.messages import Accept
from flodl_tw.testing import SimulatedClient, make_hello
from tests.loopback.process import (
    LOOPBACK,
    NO_TIMEOUT_SCALE,
    TWISTD,
    WAIT,
    ProcessTestCase,
    Twistd,
    body_of,
    head_of,
    is_closed_by_peer,
    reset,
    until,
)
from tests.support.idle_controller import IdleControllerTestCase, log_lines

MAGICS = (RENDEZVOUS_MAGIC, DATA_MAGIC, CONTROL_MAGIC, JOIN_MAGIC, b"GET ", b"POST")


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


class MisbehavingClientTests(IdleControllerTestCase):
    def send_and_close(self, data: bytes, how: str) -> None:
        """Connect, send ``data``, and close with FIN or RST."""
        client = socket.create_connection((LOOPBACK, self.controller.port), WAIT)
        if data:
            client.sendall(data)
        reset(client) if how == "RST" else client.close()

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

    def test_hello_over_frame_size_limit_is_dropped(self) -> None:
        # The shared controller would delay this log line by a minute, as a repeat of other tests' bad frames.
        controller = self.start()
        client = self.connect(
            controller, data=SimulatedClient().hello(make_hello("never", gpus=("",) * 100_000))[:4096]
        )
        self.assertTrue(is_closed_by_peer(client))
        controller.wait_for_log("payload of 100")

    def test_headers_over_size_limit_get_431(self) -> None:
        line = b"X-Line: 0123456789abcdef\r\n"
        response = self.controller.http(b"GET / HTTP/1.1\r\nHost: localhost\r\n" + line * 640)
        self.assertTrue(response.startswith(b"HTTP/1.1 431 "), response)

    def test_oversized_content_length_gets_413_before_body_is_sent(self) -> None:
        response = self.controller.http(
            b"POST /start HTTP/1.1\r\nHost: localhost\r\nContent-Length: 1000000000\r\n\r\n"
        )
        self.assertTrue(response.startswith(b"HTTP/1.1 413 "), response)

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
                    [curl, "-sS", "--noproxy", "*", "--max-time", str(int(WAIT)), *options, url],
                    capture_output=True,
                    text=True,
                )
                self.assertEqual((done.returncode, done.stderr), (0, ""))
                if "--head" in options:
                    self.assertRegex(done.stdout, r"(?i)\AHTTP/1\.1 200 [\s\S]*content-length: [1-9]")
                else:
                    self.assertEqual(json.loads(done.stdout)["phase"], "waiting")
