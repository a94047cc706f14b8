"""``make demo`` on a machine that has no curl, and where torch cannot be installed."""

from __future__ import annotations

import re
import shlex
import subprocess
import sys

from tests.loopback.agents import BASE, COMMAND_TIMEOUT, AgentTestCase
from tests.support.leftovers import kill_processes_in
from tests.support.repository import ROOT


class DemoTests(AgentTestCase):
    def test_demo_shows_a_crash_and_a_restart_without_torch(self) -> None:
        directory, temp_dir = self.create_temp_dir(), self.create_temp_dir()
        self.addCleanup(kill_processes_in, temp_dir)
        (directory / "torch.py").write_text("raise ImportError")
        environ = BASE | dict.fromkeys(("PATH", "PYTHONPATH", "XDG_CACHE_HOME"), str(directory))
        result = subprocess.run(
            [sys.executable, "-m", "tools.demo"],
            cwd=ROOT,
            env=environ | {"TMPDIR": str(temp_dir)},
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            timeout=COMMAND_TIMEOUT,
        )
        self.assertEqual(result.returncode, 0, result.stdout)
        source = (ROOT / "examples" / "count.py").read_text()
        crash_line = source.partition("raise RuntimeError")[0].count("\n") + 1
        steps = (
            "Cannot install torch: gcc was not found",
            "$ twistd flodl-controller",
            "hosts need the token in run.token",
            f"$ JOB=({shlex.quote(sys.executable)} examples/count.py --crash-at 30)",
            '-- "${JOB[@]}"',
            "node-c: the controller refused this host: run-mismatch",
            '"staging"',
            "$ flodl-tw start",
            "Round 0 has failed",
            "rank 1 on node-b raised an exception",
            f"count.py:{crash_line} ",
            "RuntimeError: simulated bad batch",
            "$ flodl-tw report",
            "succeeded",
            "1 restart",
        )
        self.assertRegex(result.stdout, "(?s)" + ".*".join(map(re.escape, steps)))
        self.assertRegex(result.stdout, "(?s)resuming after step 25.*step 100: checkpoint saved")
        self.assertNotRegex(result.stdout, r"\b[0-9a-f]{32}\b")
        self.assertEqual(list(temp_dir.iterdir()), [])
