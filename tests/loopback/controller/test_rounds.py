"""Restarts with real agents."""

from __future__ import annotations

import os
import signal
from collections import Counter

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

# Fails immediately, except in the rounds in which resources are measured.
FAILING_RANK = """
echo "round $TORCHELASTIC_RESTART_COUNT"
case $TORCHELASTIC_RESTART_COUNT in 9 | 49 | 139) exec sleep 600 ;; esac
exit 1
"""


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

    def test_140_rounds_leak_no_processes_descriptors_files_or_memory(self) -> None:
        controller = self.start("--target-ranks", "1", "--max-restarts", "139", "--restart-backoff", "0")
        controller.warm_up()
        temporary = self.create_temp_dir()
        agent = self.join(
            controller.port, "a", program=(*SH, FAILING_RANK), environ={"TMPDIR": str(temporary)}, fresh=True
        )

        def count_resources() -> Counter[str]:
            return Counter(
                processes=len(agent.children()),
                files=len(os.listdir(temporary)),
                agent_descriptors=len(os.listdir(f"/proc/{agent.pid}/fd")),
                controller_descriptors=controller.descriptors(),
            )

        agent.wait_for_output(b"round 9\n")
        early = count_resources()
        sizes = []
        for number in (9, 49, 139):
            agent.wait_for_output(f"round {number}\n".encode())
            if number == 139:
                # When a round starts, threads of both processes open files for a moment.
                until(lambda: count_resources() <= early, f"the resources to return to {early}")
            sizes.append(agent.resident_mib() + controller.resident_kib() / 1024)
            (rank,) = {*agent.children()} - {agent.guardian()}
            os.kill(rank, signal.SIGKILL)
        self.assertEqual((agent.wait(), controller.wait(COMMAND_TIMEOUT)), (128 + signal.SIGKILL, 1))
        # The agent's heap takes about 50 rounds to reach its working size. The limits allow for the controller's
        # history and uncollected garbage, which grow by 15 KiB per round for about 500 rounds.
        cold, warm, final = sizes
        self.assertLess(warm - cold, 3)
        self.assertLess(final - warm, 2)
