"""A budget for the imports that delay the controller's start. See also ``tests/project/test_budgets.py``."""

from __future__ import annotations

import subprocess
import sys
import tempfile
import unittest

MAX_OTHER_MODULES = 20
"""Beyond those that twistd and the reactor load. This count varies with the versions of Python and Twisted."""
DEFERRED = ("klein", "werkzeug", "prometheus_client", "yaml", "twisted.web", "flodl_tw.agent", "flodl_tw.cli")
PROGRAM = """
import os, sys
from twisted.internet import reactor
from twisted.scripts import twistd

list(twistd.ServerOptions().subCommands)  # Loads every installed plugin.
before = set(sys.modules)

def report_when_listening(event, args):
    if event == "os.rename" and os.path.basename(args[1]) == "port":
        os.write(1, " ".join(sorted(set(sys.modules) - before)).encode())
        os._exit(0)

sys.addaudithook(report_when_listening)
twistd.run()
"""


class StartupBudgetTests(unittest.TestCase):
    def test_modules_imported_before_listening(self) -> None:
        command = [sys.executable, "-c", PROGRAM, "-n", "--pidfile=", "--logfile=log", "flodl-controller"]
        command += ["--interface=127.0.0.1", "--port=0", "--port-file=port", "--state-dir=state"]
        with tempfile.TemporaryDirectory() as directory:
            modules = subprocess.check_output(command, cwd=directory, text=True, timeout=120).split()
        own = [name for name in modules if name.startswith("flodl_tw")]
        others = [name for name in modules if name not in own]
        self.assertIn("flodl_tw.server", own)
        self.assertEqual([name for name in modules if name.startswith(DEFERRED)], [])
        self.assertLessEqual(len(others), MAX_OTHER_MODULES, others)
