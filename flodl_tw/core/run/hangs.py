"""Reports stalls and stragglers, and turns a stall that outlasts ``--hang-timeout`` into a failure."""

from __future__ import annotations

import re
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from signal import SIGABRT
from typing import Final

from flodl_tw.core.formatting import format_count
from flodl_tw.core.membership.ledger import Member
from flodl_tw.core.run.blame import Suspects, find_suspects
from flodl_tw.core.run.control_links import ControlLinks
from flodl_tw.core.run.events import ProgressResumed, ProgressStalled, RunEvent, StragglerFound
from flodl_tw.core.run.failure import FailureKind, RunFailure
from flodl_tw.core.run.root_cause import is_consequence
from flodl_tw.core.run.round import Round
from flodl_tw.core.run.settings import HangSettings
from flodl_tw.core.wire.extensions import HangDeclared, LocateRanks, RankLocation
from flodl_tw.core.wire.negotiation import Feature
from flodl_tw.core.wire.progress import FINISHED, ProgressReport, RankSample

JITTER_SECS: Final = 0.2
"""Reports are a second apart, so one that arrives slightly early must not delay a limit by a second."""
SETTLE_SECS: Final = 0.3
"""Minimum wait for stacks, during which another host can still report progress."""
STACK_WAIT_SECS: Final = 2.0
MIN_TORCH_TIMEOUT_SECS: Final = 3
_TIMEOUT: Final = re.compile(r"timed out|timeout", re.IGNORECASE)


@dataclass(slots=True)
class _StackQuery:
    sent_at: float
    pending: set[int]
    locations: dict[int, RankLocation] = field(default_factory=dict)


class HangDetector:
    """Detects stalls and hangs in one round.

    It collects the ranks' stacks before it reports a stall, and the suspect's stack again before it fails the round.
    """

    def __init__(
        self, settings: HangSettings, round_: Round, links: ControlLinks, publish: Callable[[RunEvent], None]
    ) -> None:
        self.stall: ProgressStalled | None = None
        self.straggler: StragglerFound | None = None
        self._settings = settings
        self._round = round_
        self._progress = round_.progress
        self._links = links
        self._publish = publish
        self._query: _StackQuery | None = None
        self._is_hang_declared = False

    def record(self, member: Member, message: ProgressReport | RankLocation, now: float) -> bool:
        """Apply a host's message, and return whether ``evaluate`` or ``deadlines`` must be called."""
        if message.round != self._round.world.round or member not in self._round.members:
            return False
        if isinstance(message, RankLocation):
            return self._record_location(member, message)
        return not self._is_hang_declared and self._record_report(member, message, now)

    def _record_report(self, member: Member, report: ProgressReport, now: float) -> bool:
        progress, stall, pause = self._progress, self.stall, self._progress.pause_secs
        is_new_tick = progress.record(member, report, now)
        if report.collectives:
            self._query = self.stall = None
            if stall is not None:
                self._publish(ProgressResumed(round(pause)))
        if is_new_tick:
            self._report_straggler()
            is_new_stall = self.stall is None and self._has_stalled()
            if self._query is None and (is_new_stall or self._has_timed_out()):
                self._query = _StackQuery(now, set(self._get_running_samples()))
                self._broadcast(LocateRanks(report.round))
        return is_new_tick

    def _record_location(self, member: Member, location: RankLocation) -> bool:
        """Store a rank's reply to the pending stack query. Return whether it was the last reply outstanding."""
        query = self._query
        if query is None or location.rank not in query.pending or location.rank not in self._round.members[member]:
            return False
        query.pending.remove(location.rank)
        if location.function:
            query.locations[location.rank] = location
        return not query.pending

    def deadlines(self) -> list[float]:
        if self._query is None:
            return []
        settle_secs = 0 if self._is_hang_declared else SETTLE_SECS
        return [self._query.sent_at + (STACK_WAIT_SECS if self._query.pending else settle_secs)]

    def evaluate(self, now: float) -> RunFailure | None:
        """Process a stack query that has completed or timed out. Return the failure if the round must end."""
        query = self._query
        if query is None or now < self.deadlines()[0]:
            return None
        self._query = None
        if self._is_hang_declared:
            assert self.stall is not None
            self.stall = _add_location(self.stall, query.locations)
            return self._create_failure(self.stall)
        is_new, self.stall = self.stall is None, self._diagnose(query.locations)
        if is_new:
            self._publish(self.stall)
        if self._has_timed_out():
            self._is_hang_declared, rank = True, self.stall.rank
            self._query = _StackQuery(now, set() if rank is None else {rank})
            self._broadcast(HangDeclared(self._round.world.round, rank))
        return None

    def explain(self, failure: RunFailure) -> RunFailure:
        """Blame the hang if ``failure`` is only its symptom, such as a rank timing out while it waits for a hung peer.

        Return a failure that describes the hang, or else ``failure`` unchanged.
        """
        stall, error = self.stall, failure.error or ""
        # NCCL's watchdog aborts the process.
        is_peer_error = failure.exit_code == -SIGABRT or is_consequence(failure)
        if failure.kind is not FailureKind.RANK_EXIT or not (is_peer_error or self._is_hang_declared):
            return failure
        if stall is None and _TIMEOUT.search(error) and self._progress.pause_secs >= MIN_TORCH_TIMEOUT_SECS:
            # torch's timeout is shorter than the stall limit, so only the counters are available.
            stall = self._diagnose({})
            if stall.rank is None:
                return failure
        return failure if stall is None else self._create_failure(stall).with_notes(f"then {failure}")

    def _has_paused_for(self, secs: float) -> bool:
        return self._progress.pause_secs + JITTER_SECS >= max(1, secs)

    def _get_running_samples(self) -> dict[int, RankSample]:
        running = {rank for member in self._round.members for rank in self._round.exits.running_ranks(member)}
        return {rank: sample for rank, sample in self._progress.get_samples().items() if rank in running}

    def _has_stalled(self) -> bool:
        # A failed rank already explains the pause.
        is_paused = self._has_paused_for(self._settings.stall_secs) and self._round.first_failure is None
        return is_paused and any(sample.probe != FINISHED for sample in self._get_running_samples().values())

    def _has_timed_out(self) -> bool:
        if self._round.exits.count:
            # The remaining ranks may be saving results for any length of time.
            return False
        progress = self._progress
        limit = self._settings.timeout_secs if progress.has_started else self._settings.startup_secs
        # A rank whose progress is unknown may still be making progress.
        return limit is not None and progress.monitored_ranks == progress.world_size and self._has_paused_for(limit)

    def _diagnose(self, locations: dict[int, RankLocation]) -> ProgressStalled:
        progress = self._progress
        # A rank that failed with a timeout is evidence, but one that finished only looks unresponsive.
        finished = set(self._round.exits.successful_ranks())
        samples = {rank: sample for rank, sample in progress.get_samples().items() if rank not in finished}
        progress.groups.update(samples)
        stall = ProgressStalled(round(progress.pause_secs), not progress.has_started)
        suspects = find_suspects(samples, progress.groups.find_behind(samples), locations)
        if suspects is None and finished and len(samples) == 1:
            suspects = Suspects(list(samples), "is still running after its peers finished")
        if suspects is None:
            return stall
        rank, *others = suspects.ranks
        evidence = suspects.evidence + (f", like {format_count(len(others), 'other rank')}" if others else "")
        stall = replace(stall, rank=rank, host=progress.find_member(rank).host, evidence=evidence)
        return _add_location(stall, locations)

    def _create_failure(self, stall: ProgressStalled) -> RunFailure:
        text = replace(stall, secs=max(stall.secs, round(self._progress.pause_secs))).text
        return RunFailure(FailureKind.HANG, f"hang: {text}", stall.host, stall.rank)

    def _report_straggler(self) -> None:
        previous, found = self.straggler, self._progress.straggler
        if found.rank is None:
            self.straggler = None
            return
        self.straggler = StragglerFound(found.rank, self._progress.find_member(found.rank).host, found.share)
        if previous is None or previous.rank != found.rank:
            self._publish(self.straggler)

    def _broadcast(self, message: LocateRanks | HangDeclared) -> None:
        for member in self._round.members:
            if member in self._links and Feature.PROGRESS in member.offer.options.features:
                self._links[member].send_extension(message)


def _add_location(stall: ProgressStalled, locations: dict[int, RankLocation]) -> ProgressStalled:
    found = None if stall.rank is None else locations.get(stall.rank)
    return stall if found is None else replace(stall, function=found.function, file=found.file, line=found.line)
