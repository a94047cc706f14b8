"""One stop of a whole job, under a real wrapper that forwards the signal which the command has also received."""

import os
import shutil
import signal
import sys
import time
from unittest import skipUnless

from flodl_tw.util import proc
from tests.loopback.agents import BASE, COMMAND_TIMEOUT, AgentTestCase, children_of, is_stopped
from tests.loopback.process import LOOPBACK, until
from tests.support.fake_ssh import SSH
from tests.support.leftovers import kill_processes_in
from tests.support.ports import free_port
from tests.support.wrapper_scripts import FORWARDING_SHELL

RANK = """\
import os, signal, sys, time
os.chdir(sys.argv[1])

def note(word):
    with open("log", "a") as file:
        file.write(word + " ")

for number in (signal.SIGINT, signal.SIGTERM, signal.SIGUSR1):
    signal.signal(number, lambda number, frame: note(signal.Signals(number).name))
note("ready")
while not os.path.exists("release"):
    time.sleep(0.02)
note("saved")
"""
TIMEOUT_DELAY_SECS = 0.15


class WrappedCommandTests:
    """The tests that each command must pass. A subclass defines ``build_argv``."""

    def start_job(self, *wrapper):
        self.home = self.create_temp_dir()
        self.addCleanup(kill_processes_in, self.home)
        (self.home / "rank.py").write_text(RANK)
        (self.home / "log").touch()

        argv = self.build_argv("--stop-grace=600", [sys.executable, str(self.home / "rank.py"), str(self.home)])
        environ = {"HOME": str(self.home), "PATH": f"{self.home}:{BASE['PATH']}"}
        self.job = self.command(*argv, environ=environ, wrapper=(*wrapper, sys.executable), cwd=self.home)
        self.wait_for_rank("ready")
        (self.command_pid,) = children_of(self.job.pid)

    def read_log(self):
        return (self.home / "log").read_text().split()

    def wait_for_rank(self, word):
        until(lambda: word in self.read_log() or self.job.process.poll() is not None, word, COMMAND_TIMEOUT)
        self.assertIn(word, self.read_log(), self.job.err)

    def assert_rank_saves(self, number):
        self.wait_for_rank(number.name)
        # Signals are handled in order, so the repeat has had any effect once the rank has received this one.
        os.kill(self.command_pid, signal.SIGUSR1)
        self.wait_for_rank("SIGUSR1")

        (self.home / "release").touch()
        self.assertEqual(self.job.wait(), 128 + number, self.job.err)
        self.assertEqual(self.read_log(), ["ready", number.name, "SIGUSR1", "saved"])

    def test_sigterm_counts_once_under_a_shell(self):
        self.start_job(*FORWARDING_SHELL)
        os.killpg(self.job.pid, signal.SIGTERM)
        until((self.home / "forwarded").exists, "the shell to forward the signal")
        self.assert_rank_saves(signal.SIGTERM)

    def stop_under_timeout(self, number):
        self.start_job("timeout", "600")

        # Delay timeout as a busy machine does. The kernel would otherwise often merge the two signals.
        self.job.send_signal(signal.SIGSTOP)
        until(lambda: is_stopped(self.job.pid), "timeout to stop")
        os.killpg(self.job.pid, number)
        time.sleep(TIMEOUT_DELAY_SECS)
        self.job.send_signal(signal.SIGCONT)
        until(lambda: proc.read_stat(self.job.pid).state == "S", "timeout to forward the signal")

        self.assert_rank_saves(number)

    @skipUnless(shutil.which("timeout"), "timeout is not installed")
    def test_sigterm_counts_once_under_timeout(self):
        self.stop_under_timeout(signal.SIGTERM)

    @skipUnless(shutil.which("timeout"), "timeout is not installed")
    def test_sigint_counts_once_under_timeout(self):
        self.stop_under_timeout(signal.SIGINT)


class LaunchTests(WrappedCommandTests, AgentTestCase):
    def build_argv(self, option, program):
        return ["launch", "--standalone", option, "--no-python", *program]


class RunTests(WrappedCommandTests, AgentTestCase):
    def build_argv(self, option, program):
        return ["run", "--nproc=1", option, "--", *program]


class JoinTests(WrappedCommandTests, AgentTestCase):
    def build_argv(self, option, program):
        port = free_port()
        self.start("--min-rank-start=1", "--target-ranks=1", port=port)
        return ["join", f"{LOOPBACK}:{port}", "--nproc=1", option, "--", *program]


class HostfileTests(WrappedCommandTests, AgentTestCase):
    def build_argv(self, option, program):
        (self.home / "ssh").write_text(SSH)
        (self.home / "ssh").chmod(0o755)
        (self.home / "hosts").write_text("a\n")
        return ["launch", f"--hostfile={self.home}/hosts", option, "--no-python", *program]
