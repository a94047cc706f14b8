"""Runs the commands of the guides that need no torch, and compares their output with what the guides show."""

from __future__ import annotations

import shutil
import subprocess
import sysconfig
import unittest

from tests.loopback.agents import BASE, COMMAND_TIMEOUT
from tests.support.console_blocks import read_recipe
from tests.support.guides import GuideTestCase


class GuideTests(GuideTestCase):
    def test_concepts(self) -> None:
        self.run_page("docs/concepts.md")

    @unittest.skipUnless(shutil.which("curl"), "needs curl")
    def test_controller(self) -> None:
        self.run_page("docs/controller.md")

    def test_embedding(self) -> None:
        self.run_page("docs/embedding.md")

    def test_only_a_failed_job_mails_its_report(self) -> None:
        home = self.create_temp_dir()
        script = "mail() { cat >>mailbox; }\n" + read_recipe("docs/monitoring.md", "| mail")
        path = f"{sysconfig.get_path('scripts')}:{BASE['PATH']}"
        environ = BASE | {"PATH": path, "HOME": str(home), "FLODL_TW_RESTART_BACKOFF": "0"}
        for program, status in (("", 0), ("raise ValueError('bad batch')", 1)):
            self.assertFalse((home / "mailbox").exists())
            (home / "train.py").write_text(program)
            result = subprocess.run(["sh", "-c", script], cwd=home, env=environ, input=b"", timeout=COMMAND_TIMEOUT)
            self.assertEqual(result.returncode, status)
        self.assertIn("ValueError: bad batch", (home / "mailbox").read_text())
