"""A rank can keep writing after its agent has been killed, so that its save completes."""

import os
import signal
import sys
from pathlib import Path

from tests.loopback.agents import AgentTestCase
from tests.loopback.process import alive, until

PROGRAM = """
import os, signal, sys, time
signals = []
signal.signal(signal.SIGTERM, lambda *_: signals.append(1))
open(sys.argv[1] + "/ready", "w").write(str(os.isatty(1)))
while not signals:
    time.sleep(0.01)
# This is more than a pipe or a pseudo-terminal holds.
for stream in (sys.stdout, sys.stderr):
    print("saving\\n" * 100_000, file=stream, flush=True)
open(sys.argv[1] + "/saved", "w").write("saved")
"""
OWN_PIPES = 2
"""The guardian's stdin and stdout."""


def count_pipes(pid):
    return sum(path.is_fifo() for path in Path(f"/proc/{pid}/fd").iterdir())


class KilledAgentTests(AgentTestCase):
    def start(self, **options):
        self.directory = self.create_temp_dir()
        program = (sys.executable, "-c", PROGRAM, str(self.directory))
        return self.command("launch", "--stop-grace=50", "--no-python", *program, **options)

    def assert_saves(self, node, *, is_terminal=False):
        self.assertEqual(self.wait_for_file(self.directory / "ready"), str(is_terminal))
        guardian = node.guardian()
        node.send_signal(signal.SIGKILL)
        self.wait_for_exits([guardian])
        self.assertTrue((self.directory / "saved").exists())

    def test_pipes(self):
        self.assert_saves(self.start())

    def test_pseudo_terminal(self):
        reader, writer = os.openpty()
        self.addCleanup(os.close, reader)
        self.addCleanup(os.close, writer)
        self.assert_saves(self.start(stdout=writer, environ={"TERM": "xterm"}), is_terminal=True)

    def test_guardian_that_replaced_another(self):
        node = self.start()
        self.wait_for_file(self.directory / "ready")
        first = node.guardian()
        os.kill(first, signal.SIGKILL)
        until(lambda: not alive(first), "the guardian to exit")
        second = node.guardian()
        until(lambda: count_pipes(second) > OWN_PIPES, "the guardian to take the pipes")
        self.assert_saves(node)

    def test_guardian_keeps_no_pipes_of_earlier_rounds(self):
        script = 'test "$TORCHELASTIC_RESTART_COUNT" = 3 && echo last && exec sleep 600'
        node = self.command("launch", "--max-restarts=3", "--restart-backoff=0", "--no-python", "sh", "-c", script)
        node.wait_for_output(b"last")
        until(lambda: count_pipes(node.guardian()) == OWN_PIPES + 2, "the guardian to hold one rank's pipes")
