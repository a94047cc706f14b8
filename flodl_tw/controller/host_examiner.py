"""Asks a round's hosts what has changed in their hardware and kernels, when the round stalls or fails."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

from twisted.internet.defer import CancelledError, Deferred

from flodl_tw.controller.agent_requests import AgentRequests, collect_replies
from flodl_tw.core.diagnosis.failure import RunFailure
from flodl_tw.core.membership.ledger import Member
from flodl_tw.core.run.round import Round
from flodl_tw.core.run.run import Run
from flodl_tw.core.wire.host_changes import COLLECT_SECS, HostChanges

REPLY_SECS: Final = COLLECT_SECS + 1


@dataclass(eq=False)
class HostExaminer:
    """Sends one round's ``changes`` requests. A host that does not reply is no evidence of a fault."""

    requests: AgentRequests
    run: Run
    round: Round

    def __post_init__(self) -> None:
        self._task: Deferred[None] | None = None
        self.round.request_changes = self._start

    def stop(self) -> None:
        if self._task is not None:
            self._task.cancel()

    def _start(self, failure: RunFailure | None) -> bool:
        """Replace any earlier request with a new one. Return whether any host can reply."""
        self.stop()
        members = [m for m in self.round.members if m.offer.options.reports_changes and m in self.run.links]
        if members:
            self._task = Deferred.fromCoroutine(self._examine(members, failure))
            self._task.addErrback(lambda error: error.trap(CancelledError))
        return bool(members)

    async def _examine(self, members: list[Member], failure: RunFailure | None) -> None:
        requests = {m.host: self.requests.send(self.run, m, "changes", timeout=REPLY_SECS) for m in members}
        self.run.record_changes(self.round, await collect_replies(requests, HostChanges.from_json), failure)
