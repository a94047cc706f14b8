"""Planted secrets reach no route, stored file or log, other than the ranks' own output."""

import socket
import sys

from flodl_tw.web.resource import ENDPOINTS
from tests.loopback.agents import AgentTestCase
from tests.loopback.process import LOOPBACK, WAIT, read_all, until
from tests.support.ports import free_port

MARK = "PLANTED"
FORMS = f"https://bucket.invalid/a?X-Amz-Signature={MARK}1 Bearer {MARK}2 hf_{MARK * 5} password='{MARK}3'"
ARGUMENTS = ("--api-key", f"{MARK}4", "--metric_key", "eval/loss")
PROGRAM = f"""
import os, sys, time
text = " ".join(["denied", {FORMS!r}, os.environ["WANDB_API_KEY"], *sys.argv[2::2]])
print(text, flush=True)
if os.environ["TORCHELASTIC_RESTART_COUNT"] == "0":
    sys.exit(text)
print("restarted", flush=True)
time.sleep(600)
"""


def fetch(port, endpoint, body=""):
    with socket.create_connection((LOOPBACK, port), WAIT) as client:
        client.sendall(f"{endpoint} HTTP/1.0\r\nContent-Length: {len(body)}\r\n\r\n{body}".encode())
        return read_all(client).decode()


class SecretTests(AgentTestCase):
    def setUp(self):
        self.state, code = self.create_temp_dir(), self.create_temp_dir()
        (code / "train.py").write_text(PROGRAM)
        self.program = (sys.executable, "-mtrain", *ARGUMENTS)
        self.environ = {"WANDB_API_KEY": f"{MARK}5", "PYTHONPATH": str(code), "HOME": str(self.state)}

    def crawl(self, port, job):
        """Return the responses and the stored files, after aborting the run."""
        job.wait_for_output(b"restarted")
        run_id = until(lambda: next(self.state.rglob("*.report"), None), "a report").stem
        routes = [route.replace("<run_id>", run_id) for route in ENDPOINTS if route.startswith("GET")]
        texts = {route: fetch(port, route) for route in ("GET /", *routes) if route != "GET /events"}
        texts["logs"], texts["stacks"] = fetch(port, "POST /logs", '{"rank": 0}'), fetch(port, "POST /stacks")
        with socket.create_connection((LOOPBACK, port), WAIT) as stream:
            stream.sendall(b"GET /events?since=0 HTTP/1.0\r\n\r\n")
            first = stream.recv(1)
            self.assertIn(" 200 ", fetch(port, "POST /abort", f'{{"reason": "leaked hf_{MARK * 5}"}}'))
            texts["events"] = (first + read_all(stream)).decode()
        job.wait()
        return texts

    def check(self, texts, job):
        texts |= {path.suffix + path.name: path.read_text() for path in self.state.rglob("*") if path.is_file()}
        texts["agent"] = "\n".join(job.lines("flodl-tw: "))
        self.assertEqual([name for name, text in texts.items() if MARK in text], [])
        for prefix in ("GET /run.json", "GET /runs/", "events", "logs", ".report", ".jsonl"):
            found = "".join(text for name, text in texts.items() if name.startswith(prefix))
            self.assertRegex(found, r"denied .*\(not shown\) eval/loss", prefix)
        self.assertIn(f"denied {FORMS} {MARK}5 {MARK}4 eval/loss\n", job.out.decode())

    def test_built_in_controller(self):
        port = free_port()
        options = (f"--rdzv-endpoint={LOOPBACK}:{port}", "--max-restarts=1", "--no-python")
        job = self.command("launch", *options, *self.program, environ=self.environ)
        self.check(self.crawl(port, job), job)

    def test_separate_controller_that_does_not_know_the_values(self):
        options = ("--target-ranks=1", "--max-restarts=1", f"--event-log={self.state}/events")
        controller = self.start(*options, port=free_port(), state_dir=str(self.state))
        job = self.join(controller.port, "a", program=self.program, environ=self.environ)
        texts = self.crawl(controller.port, job)
        controller.wait()
        self.check({**texts, "controller": controller.log}, job)
