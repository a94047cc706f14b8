"""Asks a round's hosts what has changed in their hardware and kernels, when the round stalls or fails.

With failover, a new controller asks again if a rank has failed and the round has not ended yet. The hosts must
reconnect and reply within the same 5 s. No evidence is collected for a round that ends because an outage lasts longer
than ``--resume-timeout``.
"""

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
        members = _list_reporters(self.run, self.round)
        if members:
            self._task = Deferred.fromCoroutine(self._examine(failure))
            self._task.addErrback(lambda error: error.trap(CancelledError))
        return bool(members)

    async def _examine(self, failure: RunFailure | None) -> None:
        self.run.record_changes(self.round, await collect_changes(self.requests, self.run, self.round), failure)


async def collect_changes(requests: AgentRequests, run: Run, round_: Round) -> dict[str, HostChanges]:
    sent = {m.host: requests.send(run, m, "changes", timeout=REPLY_SECS) for m in _list_reporters(run, round_)}
    return await collect_replies(sent, HostChanges.from_json)


def _list_reporters(run: Run, round_: Round) -> list[Member]:
    return [member for member in round_.members if member.offer.options.is_extended and member in run.links]
