"""The embedding example, and what an embedded controller leaves unchanged in its application."""

from __future__ import annotations

import signal
import subprocess
import sys
import tempfile
import time
import unittest
from pathlib import Path

from tests.loopback.process import TWISTD, WAIT, environment, until
from tests.support.repository import ROOT

EXAMPLE = ROOT / "examples" / "embedded.py"

START_PLUGIN = """
import gc, sys
from twisted.internet import reactor
from twisted.python import log
from twisted.scripts import twistd
from flodl_tw import tap
from flodl_tw.testing import ClockedController

def read_setup():
    return {
        "log context": log.callWithLogger,
        "poller": reactor._poller,
        "resolver": reactor.nameResolver,
        "threshold": gc.get_threshold(),
        "frozen": gc.get_freeze_count() > frozen_count,
    }

frozen_count = gc.get_freeze_count()
original = read_setup()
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
changed = [name for name, value in read_setup().items() if value != original[name]]
print(*changed, sep="\\n", end="", file=open("changed", "w"), flush=True)
"""
APPLICATION = """
import faulthandler, signal
from pathlib import Path
from twisted.application.service import Application
from twisted.internet import reactor
from flodl_tw import tap

signal.signal(signal.SIGUSR1, signal.SIG_DFL)
signal.signal(signal.SIGUSR2, signal.SIG_DFL)
signal.signal(signal.SIGHUP, lambda number, frame: Path("reloaded").touch())
reactor.callLater(0, lambda: Path("time").write_text(str(reactor.seconds())))

application = Application("site")
options = tap.Options()
options.parseOptions(["--interface", "127.0.0.1", "--port", "0", "--port-file", "port", "--event-log", "events"])
tap.makeService(options).setServiceParent(application)
signal.raise_signal(signal.SIGUSR1)
signal.raise_signal(signal.SIGUSR2)
faulthandler.register(signal.SIGUSR1, open("stacks", "w"))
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
        return Path(directory, "changed").read_text().splitlines()

    def test_application_keeps_its_setup(self) -> None:
        self.assertEqual(self.start_plugin("application"), [])

    def test_twistd_gets_the_plugins_setup(self) -> None:
        self.assertEqual(self.start_plugin("twistd"), ["log context", "poller", "resolver", "threshold", "frozen"])


class TacFileTests(unittest.TestCase):
    def start(self, log):
        self.directory = Path(self.enterContext(tempfile.TemporaryDirectory()))
        (self.directory / "site.tac").write_text(APPLICATION)
        argv = [*TWISTD, "--nodaemon", "--pidfile=", "--logfile", log, "--python", "site.tac"]
        environ = environment({"PYTHONPATH": str(ROOT), "HOME": str(self.directory)})
        self.started_at = time.time()
        self.process = subprocess.Popen(argv, cwd=self.directory, env=environ, stdout=subprocess.DEVNULL)
        self.addCleanup(self.process.wait)
        self.addCleanup(self.process.kill)
        # The port file appears before the reactor runs, so wait for the timer.
        self.wait_for("time")

    def wait_for(self, name):
        until((self.directory / name).exists, name)
        return self.directory / name

    def test_earlier_timer_fires_in_unix_time(self):
        self.start("site.log")
        fired_at = float(until(self.wait_for("time").read_text, "the time"))
        self.assertAlmostEqual(fired_at, self.started_at, delta=24 * 3600)

    def test_sighup_reaches_the_application_and_the_controller(self):
        self.start("site.log")
        self.wait_for("events").rename(self.directory / "events.1")
        self.process.send_signal(signal.SIGHUP)
        self.wait_for("reloaded")
        self.wait_for("events")

    def test_twistd_rotates_its_log(self):
        self.start("site.log")
        self.process.send_signal(signal.SIGUSR1)
        self.wait_for("site.log.1")

    def test_later_handler_from_c_is_kept_without_a_log_file(self):
        self.start("-")
        self.process.send_signal(signal.SIGUSR1)
        until(self.wait_for("stacks").read_text, "the stacks")
