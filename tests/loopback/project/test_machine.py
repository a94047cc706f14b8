"""The support code that keeps the tests away from this machine's GPUs, ports and variables."""

import itertools
import os
import re
import subprocess
import sys
import tempfile
import unittest
from unittest import mock

from flodl_tw.agent.gpu import detection
from flodl_tw.core.addresses import DEFAULT_PORT, FDL_PORT
from flodl_tw.launch.rendezvous import C10D_PORT
from tests.loopback.agents import BASE
from tests.support import machine, ports
from tests.support.repository import ROOT


class MachineTests(unittest.TestCase):
    def test_every_gpu_tool_is_hidden_wherever_the_agent_looks(self):
        self.assertEqual(machine.TOOL_DIRS, detection.TOOL_DIRS)
        names = {argv[0] for argv in (detection.NVIDIA, detection.AMD, detection.AMD_SMI)}
        self.assertEqual({path.name for path in machine.NO_GPUS.iterdir()}, names)

    def test_job_variables_are_removed_but_those_that_select_a_suite_are_kept(self):
        selectors = dict.fromkeys(re.findall(r"\b([A-Z_]+)=", (ROOT / "Makefile").read_text()), "1")
        self.assertIn("SLURM_TESTS", selectors)
        with mock.patch.dict(os.environ, selectors, clear=True, FLODL_TW_JOB="7", SLURM_JOB_ID="7"):
            machine.remove_job_variables()
            self.assertEqual(dict(os.environ), selectors)

    def test_settings_are_replaced_under_trial_but_not_for_benchmarks(self):
        directory = self.enterContext(tempfile.TemporaryDirectory(prefix="a long name "))
        environ = BASE | {"TMPDIR": directory}
        for module, is_kept in (("twisted.scripts.trial", False), ("benchmarks.startup", True)):
            program = f"import {module}, tests, tempfile; print(tempfile.gettempdir())"
            output = subprocess.check_output([sys.executable, "-c", program], cwd=ROOT, env=environ, text=True)
            self.assertEqual(output.strip() == directory, is_kept, module)

    def test_default_ports_are_never_chosen(self):
        for port in (DEFAULT_PORT, DEFAULT_PORT + 1, FDL_PORT, C10D_PORT):
            self.assertNotIn(port, ports.PORTS)

    def test_workers_that_start_at_the_same_number_get_different_ports(self):
        chosen = []
        for _ in range(2):
            with mock.patch.object(ports, "_numbers", itertools.count()):
                chosen.append(ports.free_port())
        self.assertNotEqual(*chosen)
