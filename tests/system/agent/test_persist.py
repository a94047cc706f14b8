"""Agents with ``--persist`` outlast several controllers that are killed while no world is running."""

from __future__ import annotations

import signal
from collections.abc import Callable

from tests.loopback.agents import COMMAND_TIMEOUT, SH, AgentTestCase
from tests.loopback.process import until
from tests.support.ports import free_port


class NoWorldTests(AgentTestCase):
    def start_and_kill(self, port: int, *options: str, when: Callable[[], object]) -> None:
        controller = self.start("--min-rank-start", "2", "--max-restarts", "1", *options, port=port)
        until(when, f"the agents to reach the expected state with {options}", COMMAND_TIMEOUT)
        controller.stop(signal.SIGKILL)

    def test_hosts_waiting_for_any_round_reconnect(self) -> None:
        port, go = free_port(), self.create_temp_dir() / "go"
        program = (*SH, 'echo runs; until [ -e "$0" ]; do sleep 0.1; done', str(go))
        stays, leaves = (self.join(port, name, "--persist", program=program) for name in ("gpu-a", "gpu-b"))
        self.start_and_kill(port, "--target-ranks", "3", when=lambda: stays.lines("joined") and leaves.lines("joined"))

        def between_rounds() -> bool:
            if stays.out and leaves.out and leaves.process.poll() is None:
                leaves.process.kill()
            return bool(stays.lines("ready for round 1"))

        self.start_and_kill(port, "--target-ranks", "2", when=between_rounds)
        self.join(port, "gpu-b", program=program)
        last = self.start("--target-ranks", "2", port=port)
        go.touch()
        self.assertEqual(last.wait(COMMAND_TIMEOUT), 0)
