"""Runs the shell lines of the guide to monitoring, with a stand-in for ``mail`` and a webhook on loopback."""

import json
import shutil
import subprocess
import sysconfig
import threading
import unittest
from http.client import HTTPConnection
from http.server import BaseHTTPRequestHandler, HTTPServer

from tests.loopback.agents import BASE, COMMAND_TIMEOUT, AgentTestCase
from tests.loopback.process import LOOPBACK
from tests.support.console_blocks import read_recipe

PAGE = "docs/monitoring.md"
ERROR = 'bad "batch" $(touch injected) \\ é'
PROGRAM = f"raise ValueError({ERROR!r} + '\\n~!touch injected\\n.')"


class Webhook(BaseHTTPRequestHandler):
    def do_POST(self):
        body = self.rfile.read(int(self.headers["Content-Length"]))
        self.server.posts.append((self.path, self.headers["Content-Type"], json.loads(body)))
        self.send_response(200)
        self.end_headers()

    def log_message(self, *args):
        pass


class RecipeTests(AgentTestCase):
    def setUp(self):
        self.home = self.create_temp_dir()
        path = f"{self.home}:{sysconfig.get_path('scripts')}:{BASE['PATH']}"
        self.environ = BASE | {"PATH": path, "HOME": str(self.home)}
        (self.home / "train.py").write_text(PROGRAM)

    def run_shell(self, script):
        return subprocess.run(
            ["sh", "-c", script],
            cwd=self.home,
            env=self.environ,
            input=b"",
            capture_output=True,
            timeout=COMMAND_TIMEOUT,
        )

    def fail_twice(self, recipe):
        result = self.run_shell(f"{recipe}flodl-tw launch --standalone --max-restarts 1 train.py")
        self.assertEqual(result.returncode, 1, result.stderr)
        self.assertNotIn(b"--notify", result.stderr)
        self.assertFalse((self.home / "injected").exists())

    def test_mail(self):
        (self.home / "mail").write_text('#!/bin/sh\n(echo "$1|$2|$3"; cat) >>mailbox\n')
        (self.home / "mail").chmod(0o700)
        self.fail_twice(read_recipe(PAGE, "'mail "))

        (job,) = json.loads(self.run_shell("flodl-tw jobs --json").stdout)["jobs"]
        mailbox = (self.home / "mailbox").read_text(encoding="utf-8")
        self.assertEqual(
            [line for line in mailbox.splitlines() if not line.startswith("flodl-tw: ")],
            [f"-s|flodl-tw: {event} {job['job_id']}|you@example.org" for event in ("restart", "end")],
        )
        self.assertIn(ERROR, mailbox)

    @unittest.skipUnless(shutil.which("jq") and shutil.which("curl"), "needs jq and curl")
    def test_webhook(self):
        server = HTTPServer((LOOPBACK, 0), Webhook)
        server.posts = []
        self.addCleanup(server.server_close)
        threading.Thread(target=server.serve_forever, args=(0.05,), daemon=True).start()
        self.addCleanup(server.shutdown)

        recipe = read_recipe(PAGE, "| curl")
        self.assertIn("https://chat.example.org/", recipe)
        self.fail_twice(recipe.replace("https://chat.example.org", f"http://{LOOPBACK}:{server.server_port}"))
        self.assertEqual([post[:2] for post in server.posts], [("/hook", "application/json")] * 2)
        for _, _, body in server.posts:
            self.assertIn(ERROR, body["text"])
            self.assertRegex(body["text"], r"^flodl-tw: job ID: \w+\nflodl-tw: ")

    @unittest.skipUnless(shutil.which("jq"), "needs jq")
    def test_prometheus_targets(self):
        def list_targets():
            self.assertEqual(self.run_shell(read_recipe(PAGE, "targets.new")).returncode, 0)
            return json.loads((self.home / "targets.json").read_text())

        job = self.command("run", "-n1", "--", "sh", "-c", "echo ready; exec sleep 600", environ=self.environ)
        job_id = job.wait_for_log("job ID: ").split()[-1]
        address = f"{LOOPBACK}:{job.wait_for_port()}"
        job.wait_for_output(b"ready")
        self.assertEqual(list_targets(), [{"targets": [address], "labels": {"job_id": job_id}}])

        connection = HTTPConnection(address, timeout=COMMAND_TIMEOUT)
        self.addCleanup(connection.close)
        connection.request("GET", "/metrics")
        self.assertIn(b'flodl_phase{phase="training"} 1', connection.getresponse().read())

        job.process.kill()
        job.wait()
        self.assertEqual(list_targets(), [])
