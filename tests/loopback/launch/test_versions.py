"""The versions of Python and torch in a report."""

import json
import platform
import sys

from tests.loopback.agents import AgentTestCase
from tests.loopback.process import until


class VersionTests(AgentTestCase):
    def setUp(self):
        self.home = self.create_temp_dir()
        (self.home / "torch").mkdir()
        (self.home / "torch/version.py").write_text("__version__ = '2.99.0+cu130'\n")
        self.environ = {"HOME": str(self.home), "PYTHONPATH": str(self.home)}

    def start_job(self, code):
        # With an option, the interpreter is asked for its path.
        return self.command("run", "-n1", "--", sys.executable, "-s", "-c", code, environ=self.environ)

    def report(self, *options):
        command = self.command("report", *options, environ={"HOME": str(self.home)})
        command.wait()
        return command.out.decode()

    def test_job_that_ends_at_once(self):
        self.assertEqual(self.start_job("raise SystemExit(3)").wait(), 3)
        self.assertIn(f"\n  versions Python {platform.python_version()}, torch 2.99.0+cu130\n", self.report())

    def test_running_job_of_one_host(self):
        self.start_job("import time; time.sleep(600)").wait_for_log("job ID: ")
        version = until(lambda: json.loads(self.report("--json") or "{}").get("torch_version"), "the version")
        self.assertEqual(version, "2.99.0+cu130")
