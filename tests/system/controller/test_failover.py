"""Fencing with real processes, which waits out the heartbeat timeout."""

from __future__ import annotations

import os
import signal

from tests.loopback.agents import COMMAND_TIMEOUT
from tests.loopback.process import alive
from tests.support.failover import ENVIRON, RANK, FailoverTestCase
from tests.support.ports import free_port


class FailoverTests(FailoverTestCase):
    def test_guardian_stops_the_ranks_of_a_frozen_agent_but_not_of_a_suspended_job(self) -> None:
        """The four jobs run side by side, because the shortest heartbeat timeout is 15 s."""
        jobs = []
        for timeout in ("0", "0", "12"):
            options = ("--resume-timeout", timeout, "--target-ranks=1", "--max-restarts=1")
            controller = self.start_controller(self.create_temp_dir(), free_port(), *options, scale=0.5).listening()
            agent = self.join(controller.port, "a", "--master-addr=rank0", program=RANK, environ=ENVIRON)
            rank = self.wait_for_rank(agent)
            stopped = [controller.pid, agent.pid, *(() if jobs else (agent.guardian(), rank))]
            for pid in stopped:
                os.kill(pid, signal.SIGSTOP)
            jobs.append((agent, rank, stopped))
        (suspended, survivor, _), *frozen = jobs
        port = self.start("--target-ranks=1", "--max-restarts=1", "--spare-ranks=1", scale=0.5).port
        lost = self.join(port, "a", "--stop-grace=600", program=RANK)
        old_rank, spare = self.wait_for_rank(lost), self.join(port, "spare", program=RANK)
        lost.send_signal(signal.SIGSTOP)
        # Only the guardian can end the wait for this host in time.
        self.wait_for_rank(spare, 1)
        self.assertFalse(alive(old_rank))
        self.wait_for_exits([rank for _, rank, _ in frozen], COMMAND_TIMEOUT)
        for _, _, stopped in jobs:
            for pid in reversed(stopped):
                os.kill(pid, signal.SIGCONT)
        for agent, _, _ in frozen:
            # The rank's exit with 0 must not count as done.
            self.wait_for_rank(agent, 1)
        self.assertTrue(alive(survivor))
        os.kill(survivor, signal.SIGTERM)
        self.assertEqual(suspended.wait(), 0, suspended.err)
