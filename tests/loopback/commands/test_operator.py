"""Operator actions against a real controller, including those that make it exit."""

from __future__ import annotations

import json
import re
from functools import partial

from flodl_tw.testing import make_hello
from flodl_tw.web.hello_json import hello_to_json
from tests.loopback.agents import Command
from tests.loopback.process import ProcessTestCase, Twistd, body_of, head_of, until


def post(path: str, body: bytes, *headers: str) -> bytes:
    lines = [f"POST {path} HTTP/1.1", "Host: localhost", f"Content-Length: {len(body)}", *headers, "", ""]
    return "\r\n".join(lines).encode() + body


class OperatorTests(ProcessTestCase):
    def command(self, *argv: str, **environ: str) -> Command:
        command = Command(*argv, environ=environ)
        self.addCleanup(command.close)
        return command

    def has_long_poll(self, controller: Twistd) -> bool:
        """Return whether the controller has received a request, other than this one, and has not answered it."""
        metrics = controller.http(b"GET /metrics HTTP/1.0\r\n\r\n").decode()
        values = dict(re.findall(r"(?m)^flodl_(\w+) (\S+)$", metrics))
        return float(values["connections"]) - float(values["pending_connections"]) > 1

    def test_abort_responds_notifies_hosts_and_exits_1(self) -> None:
        controller = self.start("--min-rank-start", "9")
        host = self.admit_host(controller, "gpu-a", 2)
        response = controller.http(post("/abort", b'{"reason":"wrong data set"}'))
        self.assertTrue(head_of(response).startswith("HTTP/1.1 200 "), response)
        self.assertEqual(json.loads(body_of(response)), {"aborted": True, "joined_hosts": 1})
        self.assert_aborted(host, "operator.*wrong data set")
        self.assertEqual(controller.wait(), 1)
        self.assertRegex(controller.log, "abort from 127.0.0.1 .*wrong data set.*2 ranks .*quorum 9")

    def test_wait_and_watch_report_the_result_when_the_controller_exits(self) -> None:
        for code, status, expected in ((0, 0, "has succeeded"), (3, 1, "code 3")):
            controller = self.start("--target-ranks", "1")
            address = f"http://127.0.0.1:{controller.port}/"
            wait = self.command("wait", address)
            until(partial(self.has_long_poll, controller), "the request for the result")
            watch = self.command("status", "--watch", address)
            watch.wait_for_output(b"is waiting")
            host = self.admit_host(controller, "gpu-a", 1)
            host.exit_all(code)
            host.close()
            for command in (wait, watch):
                self.assertEqual(command.wait(), status, command.err)
                self.assertIn(expected, command.out.decode().splitlines()[-1])
            self.assertEqual(len(wait.out.splitlines()), 1)

    def test_large_check_request_supports_expect_100_continue(self) -> None:
        controller = self.start("--min-rank-start", "9")
        hello = make_hello("gpu-a", gpus=("x" * 250,) * 250)
        body = json.dumps(hello_to_json(hello, 4)).encode()
        self.assertGreater(len(body), 60_000)
        response = controller.http(post("/check", body, "Expect: 100-continue"))
        first, _, rest = response.partition(b"\r\n\r\n")
        self.assertEqual(first, b"HTTP/1.1 100 Continue")
        self.assertEqual(json.loads(body_of(rest)), {"admitted": True, "ranks": [0]})
        controller.wait_for_state(joined_hosts=0)
