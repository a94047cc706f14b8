"""Checks of the files in ``deploy/`` with bash and systemd-analyze."""

from __future__ import annotations

import shutil
import subprocess
import unittest

from tests.support.capabilities import can_run
from tests.support.repository import DEPLOY


class DeployTests(unittest.TestCase):
    @unittest.skipUnless(shutil.which("bash"), "bash is not installed")
    def test_slurm_script_parses(self) -> None:
        done = subprocess.run(["bash", "-n", DEPLOY / "slurm/train.sbatch"], capture_output=True, text=True)
        self.assertEqual((done.returncode, done.stderr), (0, ""))

    def test_controller_unit_has_low_systemd_exposure_score(self) -> None:
        # Ubuntu 22.04 and RHEL 8 have older releases.
        if not can_run("systemd-analyze", "--offline=true", "--threshold=20", "--version"):
            self.skipTest("systemd-analyze 250 or later is not installed")
        unit = DEPLOY / "systemd" / "flodl-controller.service"
        # A threshold of 20 is an exposure of 2.0.
        argv = ["systemd-analyze", "security", "--offline=true", "--threshold=20", unit]
        done = subprocess.run(argv, capture_output=True, text=True)
        self.assertEqual(done.returncode, 0, done.stdout + done.stderr)
