"""Checks the README's test commands. ``tests/loopback/commands/test_transcripts.py`` runs its examples."""

from __future__ import annotations

import re
import subprocess

from tests.loopback.agents import BASE, COMMAND_TIMEOUT, AgentTestCase, script
from tests.support.repository import ROOT

FIRST_SCREEN = "".join((ROOT / "README.md").read_text().splitlines(keepends=True)[:50])


class ReadmeTests(AgentTestCase):
    def test_trial_command_runs_tests(self) -> None:
        (path,) = re.findall(r"`\.venv/bin/trial (\S+)`", FIRST_SCREEN)
        argv = [script("trial"), f"--temp-directory={self.create_temp_dir()}/trial", f"{path}/net/test_sockets.py"]
        result = subprocess.run(argv, cwd=ROOT, env=BASE, capture_output=True, text=True, timeout=COMMAND_TIMEOUT)
        self.assertRegex(result.stdout, r"PASSED \(successes=\d+\)", result.stderr)
        self.assertEqual(result.returncode, 0)

    def test_make_targets_exist(self) -> None:
        targets = re.findall(r"^    make (\S+)", FIRST_SCREEN, re.MULTILINE)
        self.assertEqual(targets, ["demo", "test"])
        for target in targets:
            self.assertRegex((ROOT / "Makefile").read_text(), f"(?m)^{target}:")
