"""A real agent with guardians that keep exiting, or with hundreds of ranks."""

from __future__ import annotations

import os
import re
import signal
import sys

from flodl_tw.core.wire.messages import RankExited
from tests.loopback.agents import COMMAND_TIMEOUT, SH, AgentTestCase, children_of, in_sessions
from tests.loopback.process import alive, until
from tests.support.running_agent import RunningAgentTestCase

# Runs a command with EARLY_EXIT_SECS overridden.  usage: SECONDS COMMAND...
SET_EARLY_EXIT_SECS = """
import runpy, sys
from flodl_tw.agent.workers import spawn
assert hasattr(spawn, "EARLY_EXIT_SECS")
spawn.EARLY_EXIT_SECS = float(sys.argv[1])
del sys.argv[:2]
runpy.run_path(sys.argv[0], run_name="__main__")
"""


class GuardianRestartTests(RunningAgentTestCase):
    @staticmethod
    def with_early_exit_secs(seconds: float) -> tuple[str, ...]:
        return (sys.executable, "-c", SET_EARLY_EXIT_SECS, str(seconds))

    def test_ranks_continue_unguarded_after_five_early_exits(self) -> None:
        directory, agent, link = self.start_agent("--persist", wrapper=self.with_early_exit_secs(3600))
        pids = self.pids(directory)
        guardian = agent.guardian()
        for _ in range(4):
            guardian = self.replace_guardian(agent, guardian)
        self.assertEqual(agent.lines("guardian"), [])
        os.kill(guardian, signal.SIGKILL)
        warning = agent.wait_for_log("keeps exiting")
        # Signal forwarding still works.
        agent.send_signal(signal.SIGUSR1)
        until(lambda: self.recipients(directory, "SIGUSR1") == ["0", "1"], "SIGUSR1")
        self.assertTrue(all(map(alive, pids)))
        self.assertEqual(set(agent.children()), {pids[0], pids[2]})
        (directory / "release").touch()
        link.abort("enough")
        self.assertEqual(link.read_remaining(), [])
        self.wait_for_exits(pids)

        # The next world has no guardian either.
        for path in directory.glob("pid.*"):
            path.unlink()
        link = self.last_launcher.accept_host()
        link.run(2)
        pids = self.pids(directory)
        self.kill_on_cleanup(*pids)
        self.assertEqual(set(agent.children()), {pids[0], pids[2]})
        agent.send_signal(signal.SIGTERM)
        self.assertEqual(agent.wait(), 143, agent.err)
        self.assertEqual(link.read_remaining(), [])
        self.assertEqual(agent.lines("guardian"), [warning])
        self.wait_for_exits(pids, 0)

    def test_long_lived_guardian_is_always_restarted(self) -> None:
        directory, agent, _ = self.start_agent("--stop-grace", "600", wrapper=self.with_early_exit_secs(0))
        guardian = agent.guardian()
        for _ in range(7):
            guardian = self.replace_guardian(agent, guardian)
        self.assertEqual(agent.lines("guardian"), [])
        (directory / "release").touch()
        agent.send_signal(signal.SIGTERM)
        self.assertEqual(agent.wait(), 143, agent.err)


class ManyRanksTests(AgentTestCase):
    def test_agent_raises_its_file_limit_but_ranks_keep_the_original(self) -> None:
        # A scaled-down version of 256 ranks with --log-dir, which exceed the usual limit of 1024.
        launcher = self.start_launcher()
        limited = ("sh", "-c", 'ulimit -Sn 80; exec "$@"', "sh")
        argv = ("--nproc", "24", "--log-dir", "logs", "--stop-grace", "5")
        agent = self.join(launcher.port, "gpu-a", *argv, program=(*SH, "ulimit -Sn"), wrapper=limited)
        link = launcher.accept_host()
        link.run(24)
        self.assertEqual(set(link.read_remaining()), {RankExited(rank, 0) for rank in range(24)})
        self.assertEqual(agent.wait(), 0)
        self.assertEqual({line.partition(b"] ")[2] for line in agent.out.splitlines()}, {b"80"})

    def test_250_spawns_leave_no_zombie_and_no_process(self) -> None:
        directory = self.create_temp_dir()
        text = '[ "$RANK" = 250 ] || exit 0; while ! [ -e "$1/release" ]; do sleep 0.1; done'
        world = self.command("run", "-n", "251", "--", *SH, text, "sh", str(directory))

        def count_exits() -> int:
            return len(re.findall(r"rank \d+ exited with code 0", world.err))

        until(lambda: count_exits() == 250, "250 exits", COMMAND_TIMEOUT)
        self.assertEqual(children_of(world.pid, zombies=True), [])
        sessions = world.children()
        self.assertEqual(len(sessions), 2)
        (directory / "release").touch()
        self.assertEqual(world.wait(), 0)
        self.assertEqual(count_exits(), 251)
        until(lambda: not in_sessions(sessions), "the guardian to exit")
