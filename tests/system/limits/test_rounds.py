"""Many restarts leak nothing in the agent or the controller."""

from __future__ import annotations

import os
import signal
from collections import Counter

from tests.loopback.agents import COMMAND_TIMEOUT, SH, AgentTestCase
from tests.loopback.process import until

# Fails immediately, except in the rounds in which resources are measured.
FAILING_RANK = """
echo "round $TORCHELASTIC_RESTART_COUNT"
case $TORCHELASTIC_RESTART_COUNT in 9 | 49 | 139) exec sleep 600 ;; esac
exit 1
"""


class RoundsTests(AgentTestCase):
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
