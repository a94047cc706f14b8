"""Commands whose stdout is on a full disk."""

import json
import os

from flodl_tw.core.tokens import USER_TOKEN_NAME
from tests.loopback.agents import BASE, SH, AgentTestCase
from tests.loopback.process import LOOPBACK
from tests.support.fake_ssh import SSH
from tests.support.ports import free_port

PROGRAM = (*SH, 'echo result; echo "$TORCHELASTIC_RESTART_COUNT" >>rounds')


class FullStdoutTests(AgentTestCase):
    def setUp(self):
        self.home = self.create_temp_dir()
        self.environ = {"HOME": str(self.home), "PATH": f"{self.home}:{BASE['PATH']}"}
        self.full = os.open("/dev/full", os.O_WRONLY)
        self.addCleanup(os.close, self.full)

    def start(self, *argv, **options):
        return self.command(*argv, environ=self.environ, cwd=self.home, **options)

    def assert_fails(self, *argv):
        job = self.start(*argv, *PROGRAM, stdout=self.full)
        self.assertEqual(job.wait(), 1, job.err)
        self.assertEqual(len(job.lines("stdout is incomplete")), 1, job.err)
        self.assertEqual(set((self.home / "rounds").read_text().split()), {"0"})

    def assert_report_says_why(self):
        command = self.start("report", "--json")
        self.assertEqual(command.wait(), 0, command.err)
        report = json.loads(command.out)
        self.assertEqual(report["result"], "failed")
        self.assertIn("is incomplete (No space left on device)", report["reason"])

    def test_run(self):
        self.assert_fails("run", "-n", "2", "--max-restarts", "1", "--")
        self.assert_report_says_why()

    def test_launch_over_ssh(self):
        (self.home / "ssh").write_text(SSH)
        (self.home / "ssh").chmod(0o755)
        (self.home / "hosts").write_text("localhost\n")
        self.assert_fails("launch", "--hostfile=hosts", "--no-python")
        self.assert_report_says_why()

    def test_join_tells_the_controller_of_another_launcher(self):
        endpoint = f"{LOOPBACK}:{free_port()}"
        first = self.start("launch", "--nnodes=2", f"--rdzv-endpoint={endpoint}", "--no-python", *PROGRAM)
        first.wait_for_log("joined")
        waiting = self.start("wait", "--job", first.wait_for_log("job ID").split()[-1])
        token = self.home / USER_TOKEN_NAME
        self.assert_fails("join", endpoint, f"--token-file={token}", "--nproc=1", "--host=b", "--run-id=none", "--")
        self.assertEqual(first.wait(), 0, first.err)
        self.assertEqual(waiting.wait(), 1, waiting.err)
        self.assertIn(b"on host 'b' is incomplete", waiting.out)
        self.assert_report_says_why()
