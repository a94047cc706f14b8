"""The CPU patch and the test network."""

from __future__ import annotations

import signal
import tempfile
import unittest
from pathlib import Path

from tests.real.flodl.cases import ClusterTestCase
from tests.support.network import Network
from tools.flodl_build import CPU_PATCH, BuildError, apply_cpu_patch


class PatchTests(unittest.TestCase):
    def test_patch_that_does_not_apply_is_an_error(self) -> None:
        source = Path(self.enterContext(tempfile.TemporaryDirectory()))
        path = source / CPU_PATCH[0][0]
        path.parent.mkdir(parents=True)
        path.write_text("fn main() {}\n")
        with self.assertRaisesRegex(BuildError, path.name):
            apply_cpu_patch(source)


class NetworkTests(ClusterTestCase):
    def test_exit_kills_processes_and_removes_files(self) -> None:
        with Network() as network:
            process = network.spawn("sleep", "600", host="a")
            self.assertTrue(network.is_running(process.pid))
        self.assertEqual(-signal.SIGKILL, process.wait(0))
        self.assertFalse(network.directory.exists())
