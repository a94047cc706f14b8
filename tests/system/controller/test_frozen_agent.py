"""A frozen agent, which the controller detects only after the heartbeat timeout."""

from __future__ import annotations

import os
import signal

from tests.loopback.agents import SH, AgentTestCase

CLOSES_OUTPUT = "trap 'exec sleep 3600 >&- 2>&-' USR1; echo $$ runs; while :; do sleep 0.1; done"


class FrozenTests(AgentTestCase):
    """The kernel still answers TCP keepalives for a stopped process, so only heartbeats detect it."""

    def test_frozen_agent_fails_the_run(self) -> None:
        controller = self.start("--target-ranks", "2", scale=0.1)
        frozen, other = (self.join(controller.port, name, program=(*SH, CLOSES_OUTPUT)) for name in ("gpu-a", "gpu-b"))
        for agent in (frozen, other):
            agent.wait_for_output(b"runs")
        frozen.send_signal(signal.SIGSTOP)
        # The rank's pipes close before the abort arrives, so the resumed agent notices the rank's exit first.
        os.kill(rank := int(frozen.out.split()[-2]), signal.SIGUSR1)
        other.wait_for_log("'gpu-a' stopped responding")
        self.assertEqual((other.wait(), controller.wait()), (1, 1))
        self.wait_for_exits([rank])
        frozen.send_signal(signal.SIGCONT)
        self.assertEqual(frozen.wait(), 1)
