"""The embedding example, and what an embedded controller leaves unchanged in its application."""

from __future__ import annotations

import subprocess
import sys
import tempfile
import unittest
from pathlib import Path

from tests.loopback.process import WAIT, environment
from tests.support.repository import ROOT

EXAMPLE = ROOT / "examples" / "embedded.py"

START_PLUGIN = """
import sys
from twisted.internet import reactor
from twisted.python import log
from twisted.scripts import twistd
from flodl_tw import tap
from flodl_tw.testing import ClockedController

originals = log.callWithLogger, reactor._poller
arguments = ["--interface", "127.0.0.1", "--port", "0", "--port-file", "port"]
if sys.argv[1] == "twistd":
    runner = twistd.ServerOptions()
    runner.parseOptions(["--nodaemon", "--pidfile=", "flodl-controller", *arguments])
    options = runner.subOptions
else:
    ClockedController()
    options = tap.Options()
    options.parseOptions(arguments)
tap.makeService(options)
print(log.callWithLogger is originals[0], reactor._poller is originals[1], file=open("kept", "w"), flush=True)
"""


class EmbeddingTests(unittest.TestCase):
    def test_example_forms_world_and_exits(self) -> None:
        ended = subprocess.run(
            [sys.executable, str(EXAMPLE)],
            env=environment({"PYTHONPATH": str(ROOT)}),
            capture_output=True,
            text=True,
            timeout=WAIT,
        )
        self.assertEqual((ended.returncode, ended.stderr), (0, ""))
        first, *rest = ended.stdout.splitlines()
        self.assertRegex(first, r"^controller on port [0-9]+, site on port [0-9]+$")
        self.assertEqual(rest, ["the world has formed: 4 ranks", "site: training: 4 ranks", "the run is done"])

    def start_plugin(self, owner: str) -> list[str]:
        argv = [sys.executable, "-c", START_PLUGIN, owner]
        directory = self.enterContext(tempfile.TemporaryDirectory())
        environ = environment({"PYTHONPATH": str(ROOT), "HOME": directory})
        subprocess.run(argv, cwd=directory, env=environ, timeout=WAIT, check=True)
        return Path(directory, "kept").read_text().split()

    def test_application_keeps_its_log_context_and_its_poller(self) -> None:
        self.assertEqual(self.start_plugin("application"), ["True", "True"])

    def test_twistd_replaces_the_log_context_and_the_poller(self) -> None:
        self.assertEqual(self.start_plugin("twistd"), ["False", "False"])
