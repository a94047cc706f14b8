"""Real processes that ranks leave running. ``tests/unit/agent/workers/test_leftovers.py`` has the rules."""

from __future__ import annotations

import os
import subprocess
import sys

from flodl_tw.agent.workers.detached import DetachedFinder
from flodl_tw.agent.workers.write_watcher import MIN_BYTES, read_counters
from tests.loopback.agents import SH, AgentTestCase
from tests.loopback.process import WAIT, alive, until

# Each prints after the launcher has exited, and then creates a file.  usage: DIR PYTHON
LEAVE_TWO = """
late='echo $$$$ >"$0/$1.part"; mv "$0/$1.part" "$0/$1"; until [ -e "$0/go" ]; do sleep 0.1; done
echo "$1 out" && echo "$1 err" >&2 && touch "$0/$1.saved"'
sh -c "$late" "$0" child &
"$1" -I -S -c 'import os, sys; os.setsid(); os.execvp("sh", sys.argv[1:])' sh -c "$late" "$0" detached &
until [ -e "$0/child" ] && [ -e "$0/detached" ]; do sleep 0.1; done
"""
DETACH = "import subprocess as s; print(s.Popen(['sleep', '600'], start_new_session=True, {}).pid)"


class LeftoverTests(AgentTestCase):
    def test_successful_job_names_its_leftovers_and_they_can_still_print(self):
        directory = self.create_temp_dir()
        self.addCleanup((directory / "go").touch)
        program = (*SH, LEAVE_TWO, str(directory), sys.executable)
        launcher = self.command("launch", "--stop-grace=0", "--no-python", *program)
        pids = [int(self.wait_for_file(directory / name)) for name in ("child", "detached")]
        self.kill_on_cleanup(*pids)

        self.assertEqual(launcher.wait(), 0, launcher.err)
        (line,) = launcher.lines("no longer waiting")
        for pid in pids:
            self.assertIn(str(pid), line)
        (directory / "go").touch()
        until(lambda: not any(map(alive, pids)), "the leftovers to exit")
        self.assertEqual(len(list(directory.glob("*.saved"))), 2)
        until(lambda: launcher.lines("detached err") and launcher.lines("child err"), "their output")

    def detach(self, finder, arguments, *, is_rank=True):
        """Run a process that leaves another in its own session, and return the PID of that one."""
        environ = {**os.environ, "TORCHELASTIC_ERROR_FILE": str(self.create_temp_dir())}
        argv = [sys.executable, "-I", "-S", "-c", DETACH.format(arguments)]
        with subprocess.Popen(argv, env=environ, stdout=subprocess.PIPE) as rank:
            if is_rank:
                finder.add_rank(environ, [rank.stdout.fileno()])
            pid = int(rank.stdout.readline())
            rank.wait(WAIT)
        self.kill_on_cleanup(pid)
        return pid

    def test_detached_process_is_found_by_its_environment_or_its_output(self):
        finder = DetachedFinder()
        self.detach(finder, "stdout=s.DEVNULL", is_rank=False)
        expected = {self.detach(finder, "stdout=s.DEVNULL"), self.detach(finder, "env={'PATH': s.os.defpath}")}
        until(lambda: set(finder.find(())) == expected, "only the ranks' processes to be found")

    def test_position_in_an_open_file_is_read(self):
        with (self.create_temp_dir() / "checkpoint").open("wb", buffering=0) as file:
            file.write(bytes(MIN_BYTES))
            counters = read_counters([os.getpid()])
            if not counters:
                self.skipTest("this kernel has no /proc/PID/io")
            self.assertEqual(counters[os.getpid()].write_offsets[file.fileno()], MIN_BYTES)
