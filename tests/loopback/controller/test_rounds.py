"""Restarts with real agents."""

from __future__ import annotations

import signal

from tests.loopback.agents import COMMAND_TIMEOUT, SH, AgentTestCase, Command
from tests.loopback.process import Twistd, until

# Prints its rank and round. Runs until stopped in round 0, and succeeds in round 1.
RANK = (
    *SH,
    """
echo "$RANK of $WORLD_SIZE in $TORCHELASTIC_RESTART_COUNT"
[ "$TORCHELASTIC_RESTART_COUNT" = 1 ] || exec sleep 600
""",
)


class RoundsTests(AgentTestCase):
    def controller(self, *options: str) -> Twistd:
        options = ("--interface", "127.0.0.1", "--min-rank-start", "2", "--target-ranks", "2", *options)
        return self.start("--max-restarts", "1", *options)

    def admit_host(self, controller: Twistd, host: str) -> Command:
        """Start an agent and wait until it has joined."""
        command = self.join(controller.port, host, program=RANK)
        command.wait_for_log("joined")
        return command

    def test_spare_replaces_a_killed_first_host_in_one_restart(self) -> None:
        controller = self.controller("--spare-ranks", "1")
        hosts = [self.admit_host(controller, host) for host in ("a", "b", "spare")]
        for rank, host in enumerate(hosts[:2]):
            host.wait_for_output(f"{rank} of 2 in 0".encode())
        hosts[0].send_signal(signal.SIGKILL)
        for rank, host in ((0, hosts[2]), (1, hosts[1])):
            host.wait_for_output(f"{rank} of 2 in 1".encode())
            self.assertEqual(host.wait(), 0)
        self.assertRegex(hosts[1].err, r"(?s)'a' disconnected.*restarting \(restart 1 of 1\)")
        self.assertEqual(controller.wait(COMMAND_TIMEOUT), 0)

    def test_agent_leaves_on_sigterm_between_rounds(self) -> None:
        controller = self.controller()
        first, second = (self.admit_host(controller, host) for host in ("a", "b"))
        second.wait_for_output(b"1 of 2 in 0")
        first.send_signal(signal.SIGKILL)
        second.wait_for_log("ready for round 1")
        second.send_signal(signal.SIGTERM)
        self.assertEqual(second.wait(), 128 + signal.SIGTERM)
        until(lambda: controller.state()["joined_hosts"] == 0, "an empty window")
