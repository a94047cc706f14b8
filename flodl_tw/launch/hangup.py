"""Ends ``launch`` and ``run`` when SIGHUP stops their agents. ``AgentRunner`` decides whether it does."""

from __future__ import annotations

from dataclasses import dataclass
from signal import SIGHUP

from flodl_tw.agent.runner import AgentRunner
from flodl_tw.launch.job import Job


@dataclass(eq=False)
class InProcessJob(Job):
    """A job whose agents run in this process."""

    agents: AgentRunner

    def __post_init__(self) -> None:
        super().__post_init__()
        self.agents.on_hangup = self._stop_controller

    async def _complete_report(self) -> None:
        if self.controller.server is not None:
            await self.reporter.add_versions(self.controller.server)

    @property
    def _serves_only_other_hosts(self) -> bool:
        """Whether this host has no part in the job except its controller, which the other hosts still need."""
        if self.controller.server is None or self.agents.has_ranks:
            return False
        return self.agents.has_finished or self.controller.can_others_train

    def _stop_controller(self) -> None:
        if self._serves_only_other_hosts:
            return
        self.controller.stop_signals = (*self.controller.stop_signals, SIGHUP)
        self.controller.record_signal(SIGHUP, self.reporter.settings.host)
        self.controller.handle_signal(SIGHUP)
