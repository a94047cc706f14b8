"""A base class for tests that kill and restart a real controller."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from tests.loopback.agents import SH, TOKEN, AgentTestCase, Command
from tests.loopback.process import Twistd

ENVIRON = {"FLODL_JOIN_TOKEN": TOKEN}
RANK = (*SH, 'sleep 600 & trap "kill $!; exit 0" TERM; echo "round $TORCHELASTIC_RESTART_COUNT pid $$"; wait')
"""Exits with 0 on SIGTERM."""


class FailoverTestCase(AgentTestCase):
    def start_controller(self, state: Path, port: int, *options: str, **kwargs: Any) -> Twistd:
        return self.launch(*options, port=port, state_dir=str(state), environ=ENVIRON, **kwargs)

    def kill(self, controller: Twistd) -> None:
        controller.process.kill()
        controller.wait()

    def wait_for_rank(self, agent: Command, round_number: int = 0) -> int:
        agent.wait_for_output(b"round %d pid" % round_number)
        return int(agent.out.split()[-1])
