"""Runs the console blocks of the pages that train with torch, and compares the output that they show."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

from tests.real.frameworks.cases import FrameworkTestCase
from tests.support.console_blocks import read_blocks
from tests.support.repository import ROOT


class ConsoleBlockTests(FrameworkTestCase):
    def run_page(self, page: str) -> Path:
        directory = self.create_temp_dir()
        (directory / "examples").symlink_to(ROOT / "examples")
        environ = {
            "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}",
            "HOME": str(directory),
            "PYTHON_EXEC": self.python,
            "GLOO_SOCKET_IFNAME": "lo",
        }
        for block in read_blocks(page):
            if block.has_daemon:
                continue  # It needs no torch, so tests/loopback runs it.
            # The namespaces free the documented port, and end all processes on a timeout.
            argv = ["unshare", "-rnpu", "--mount-proc", "--kill-child", "bash", "-ec"]
            result = subprocess.run(
                [*argv, "\n".join(["exec 2>&1", "hostname node-a", "ip link set lo up", *block.commands, "true"])],
                cwd=directory,
                env=environ,
                stdin=subprocess.DEVNULL,
                capture_output=True,
                text=True,
                timeout=240,
            )
            should_fail = any("job failed" in line or "unhealthy" in line for line in block.shown)
            self.assertEqual(result.returncode, int(should_fail), result.stdout + result.stderr)
            self.assertEqual(block.find_missing_lines(result.stdout), [], result.stdout)
        return directory

    def test_tutorial(self) -> None:
        self.assertIn("train.py:47", (self.run_page("docs/tutorial.md") / "report.html").read_text())

    def test_readme(self) -> None:
        self.run_page("README.md")

    def test_restarts(self) -> None:
        self.run_page("docs/restarts.md")
