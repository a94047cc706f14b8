"""Reports stalls and stragglers, and turns a stall that outlasts ``--hang-timeout`` into a failure.

While a reported stall lasts, the ranks' lines are read again every 10 s, or less often above 1,280 ranks. This updates
``status``, the dashboard, the report and the final summary, but not the suspect. A line that is more than 15 s old
shows its age, and so do the report's whole stacks, which are read once.

Work does not reset a pause, so a busy loop ends at the longer limit, unless that is 0. Once the work stops, the usual
limit counts from that moment. A hang ends the round even under ``--on-loss continue``.

The console announces a stall with a working rank only as a pause. It prints the diagnosis once the ranks have been idle
for as long as they had worked. A shorter ``--hang-timeout`` reduces that time, but never below 60 s. That message has
no event, and it can name another suspect than ``status``.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from math import inf
from typing import Final, NamedTuple

from flodl_tw.core.diagnosis.blame import StallEvidence, Verdict, find_verdict, is_in_one_collective
from flodl_tw.core.diagnosis.counters import select_responsive
from flodl_tw.core.diagnosis.failure import MAX_CURRENT_SECS, FailureKind, Pause, RankPlace, RunFailure, format_places
from flodl_tw.core.diagnosis.file_names import unify_file_names
from flodl_tw.core.diagnosis.outages import describe_unreachable
from flodl_tw.core.diagnosis.signatures import read_timeout_secs
from flodl_tw.core.formatting import format_count
from flodl_tw.core.frames import format_file
from flodl_tw.core.membership.ledger import Member
from flodl_tw.core.run.control_links import ControlLinks
from flodl_tw.core.run.events import ProgressResumed, ProgressStalled, RunEvent, StragglerFound
from flodl_tw.core.run.rank_locator import Purpose, RankLocator
from flodl_tw.core.run.rank_snapshot import RankSnapshot
from flodl_tw.core.run.round import Round
from flodl_tw.core.run.settings import HangSettings
from flodl_tw.core.run.stall_text import (
    STILL_WORKING,
    TORCH_TIMEOUT,
    describe_threads,
    explain_working_ranks,
    group_places,
)
from flodl_tw.core.run.timeout_warning import TimeoutWarning
from flodl_tw.core.wire.extensions import RankLocation, StallReported
from flodl_tw.core.wire.progress import (
    FINISHED,
    IDLE,
    NO_SIGNAL,
    STARTING,
    WAITING,
    ProgressReport,
    RankSample,
)

JITTER_SECS: Final = 0.2
"""Reports are a second apart, so one that arrives slightly early must not delay a limit by a second."""
MAX_EXAMINED_RANKS: Final = 4096
"""Every rank reports torch's timeout, and each diagnosis examines the whole world. This is their budget per second."""
MIN_TORCH_TIMEOUT_SECS: Final = 3
FAILURE_MARGIN_SECS: Final = 3
"""Work this close to torch's timeout may be a failing rank's traceback, because a pause's start is reported late."""
EXIT_QUERY_SECS: Final = 10
"""The interval at which ranks that have left their process groups are checked for being unable to exit."""
REFRESH_SECS: Final = 10
"""The interval at which the ranks of a reported stall are located again."""
REFRESHED_RANKS_PER_SEC: Final = 128
"""Lengthens that interval in a large world."""


class _Diagnosis(NamedTuple):
    stall: ProgressStalled
    verdict: Verdict | None
    shown: RankSnapshot
    """The source of ``places``, which can be newer than that of the verdict."""
    places: tuple[RankPlace, ...] = ()
    read_at: tuple[float, ...] = ()
    """The time of each place's oldest stack."""
    threads: tuple[str, ...] = ()
    """Notes about the ranks' other threads that are in a collective."""
    is_in_one_collective: bool = False
    is_standstill: bool = False
    """Whether every rank had long stopped working when the places were last refreshed."""


def _is_outage(stall: ProgressStalled) -> bool:
    # Only an outage names a host without one of its ranks.
    return stall.host is not None and stall.rank is None


class HangDetector:
    """Detects stalls and hangs in one round.

    It locates the ranks before it reports a stall, while that lasts, and again before it fails the round. It also
    locates them during any pause of record length, because they exit if torch's own timeout expires first.
    """

    def __init__(
        self, settings: HangSettings, round_: Round, links: ControlLinks, publish: Callable[[RunEvent], None]
    ) -> None:
        self._found: _Diagnosis | None = None
        self.straggler: StragglerFound | None = None

        self._settings = settings
        self._round = round_
        self._progress = round_.progress
        self._locator = RankLocator(round_, links)
        self._publish = publish

        self.is_hang_declared = False
        self.is_exit_blocked = False
        self._warning = TimeoutWarning(settings, round_, publish)

        self._early_query_secs: float = MIN_TORCH_TIMEOUT_SECS
        self._snapshot: RankSnapshot | None = None
        self._previous_pause: RankSnapshot | None = None
        self._previous_pause_ended_at = 0.0

        self._next_exit_query_at = 0.0
        self._next_refresh_at = 0.0
        self._exiting_since: float | None = None
        self._examined_ranks = 0

    @property
    def stall(self) -> ProgressStalled | None:
        return None if self._found is None else self._found.stall

    @property
    def current_stall(self) -> ProgressStalled | None:
        """The stall with its duration so far, and with the age of any old place."""
        found = self._found
        if found is None:
            return None
        secs = max(found.stall.secs, round(self._progress.pause_secs))
        return replace(found.stall, secs=secs, locations=format_places(self._create_failure(found).locations) or None)

    @property
    def is_busy_pause(self) -> bool:
        """Whether a rank is working during the stall, and that is no hang, outage or blocked exit."""
        stall = self.stall
        if stall is None or self.is_hang_declared or self.is_exit_blocked:
            return False
        return self._has_worked_lately and not _is_outage(stall)

    def describe_stall(self) -> RunFailure | None:
        """Return the current stall, if any, as the failure that it would become."""
        if self._found is None:
            return None
        stall = self._create_failure(self._found)
        # A rank that fails writes its traceback, which is no sign of health.
        is_live = not self.is_hang_declared and self._round.first_failure is None
        return stall.with_notes(STILL_WORKING) if is_live and self._has_worked_lately else stall

    def describe_standstill(self) -> RunFailure | None:
        """Diagnose the stall again if every rank has long stopped working. Its recorded suspect does not change."""
        if self._found is None or not self._found.is_standstill:
            return None
        # The rank that was working when the stall was reported need not be the one that is stuck now.
        return self._create_failure(self._diagnose(self._found.shown))

    def record(self, member: Member, message: ProgressReport | RankLocation, now: float) -> bool:
        """Apply a host's message, and return whether ``evaluate`` or ``deadlines`` must be called."""
        if message.round != self._round.world.round or member not in self._round.members:
            return False
        if isinstance(message, RankLocation):
            return self._locator.record(member, message, now)
        return not self.is_hang_declared and self._record_report(member, message, now)

    def record_step(self, step: int) -> None:
        """Apply the step that the program has reported, which ends the pause if it has advanced."""
        pause = self._progress.pause_secs
        if not self.is_hang_declared and self._progress.record_step(step):
            self._end_pause(pause)

    def _end_pause(self, secs: float) -> None:
        progress = self._progress
        stall = self.stall
        self._locator.cancel()
        self._found = None
        self._exiting_since = None
        self.is_exit_blocked = False

        # The pause's snapshot is kept for _diagnose_previous_pause.
        if self._snapshot is not None:
            self._previous_pause = self._snapshot._replace(pause_secs=secs)
            self._previous_pause_ended_at = progress.elapsed_secs
            self._snapshot = None
        self._early_query_secs = max(MIN_TORCH_TIMEOUT_SECS, progress.longest_pause_secs + 1)

        if stall is not None:
            if not self._round.is_examined:
                self._round.faults = []
            self._publish(ProgressResumed(round(secs)))

    def _record_report(self, member: Member, report: ProgressReport, now: float) -> bool:
        pause = self._progress.pause_secs
        is_new_tick = self._progress.record(member, report, now)
        if report.collectives:
            self._end_pause(pause)

        if is_new_tick:
            self._examined_ranks = 0
            self._report_straggler()
            if self._warning.check():
                self._locate(now, Purpose.UNMONITORED)
            self._locate_if_due(now)
        return is_new_tick

    def _locate_if_due(self, now: float) -> None:
        """Start the most urgent stack query that is due."""
        # Only an early query may be replaced before it has finished.
        if self._locator.purpose not in (None, Purpose.EARLY):
            return

        progress = self._progress
        is_unreported = self._found is None
        is_watching_exit = not progress.monitored_ranks and not self.is_exit_blocked

        if self._has_timed_out():
            self._locate(now, Purpose.TIMEOUT)
        elif is_unreported and self._has_stalled(self._settings.stall_secs):
            self._locate(now, Purpose.STALL)
        elif is_unreported and self._has_stalled(self._early_query_secs):
            # torch's own timeout may end the ranks before a stall is reported. Doubling keeps these queries rare.
            self._early_query_secs = 2 * progress.pause_secs
            self._locate(now, Purpose.EARLY)
        elif is_watching_exit and progress.elapsed_secs >= self._next_exit_query_at:
            self._next_exit_query_at = progress.elapsed_secs + EXIT_QUERY_SECS
            if {sample.probe for sample in self._get_running_samples().values()} == {FINISHED}:
                self._locate(now, Purpose.EXIT)
        elif self._can_refresh and progress.elapsed_secs + JITTER_SECS >= self._next_refresh_at:
            self._locate(now, Purpose.REFRESH)

    @property
    def _can_refresh(self) -> bool:
        # After a failure, the stacks would show how the ranks exit, and no longer where they were stuck.
        return self._found is not None and self._round.first_failure is None

    def _locate(self, now: float, purpose: Purpose) -> None:
        interval = max(REFRESH_SECS, self._progress.world_size / REFRESHED_RANKS_PER_SEC)
        self._next_refresh_at = self._progress.elapsed_secs + interval
        self._locator.locate(now, purpose, self._get_running_samples())

    def deadlines(self) -> list[float]:
        return self._locator.deadlines()

    def evaluate(self, now: float) -> RunFailure | None:
        """Process a stack query that has completed or timed out. Return the failure if the round must end."""
        query = self._locator.take_finished(now)
        if query is None:
            return None
        read_at = dict.fromkeys(query.locations, self._progress.elapsed_secs)

        # The verdict was made when the hang was declared. This last query only improves the places.
        if query.purpose is Purpose.HANG:
            assert self._found is not None
            shown = self._found.shown
            shown = shown._replace(locations=shown.locations | query.locations, read_at={**shown.read_at, **read_at})
            self._found = self._add_locations(self._found, shown)
            return self.describe_stall()

        samples = self._get_unfinished_samples()
        snapshot = RankSnapshot(self._progress.pause_secs, samples, query.locations, read_at)
        if query.purpose is Purpose.UNMONITORED:
            self._warning.handle_locations(samples, query.locations)
        elif query.purpose is Purpose.REFRESH:
            self._refresh(snapshot)
        elif query.purpose is Purpose.EXIT:
            self._refresh(snapshot)
            self._check_exit(snapshot)
        # Once the hosts are examined, the round has already failed.
        elif query.purpose in (Purpose.STALL, Purpose.TIMEOUT) and not self._round.is_examined:
            self._check_stall(snapshot, now)
        # Ranks that are exiting after torch's timeout no longer show what they waited for.
        elif self._snapshot is None or all(sample.probe != FINISHED for sample in samples.values()):
            self._snapshot = snapshot
        return None

    def _refresh(self, snapshot: RankSnapshot) -> None:
        if self._can_refresh:
            assert self._found is not None
            found = self._add_locations(self._found, self._found.shown.merge(snapshot))
            self._found = found._replace(is_standstill=self._is_standing_still())

    def _is_standing_still(self) -> bool:
        """Return whether the ranks have stopped working for as long as a stall takes, and that is not yet a hang."""
        stall_secs = self._settings.stall_secs
        if self._has_worked_lately or self._secs_since_work < stall_secs:
            return False
        # A reported stall outlives its pause if the ranks finish compiling, close their groups or enter a debugger.
        return self._has_stalled(stall_secs) and not self._has_timed_out()

    def _check_stall(self, snapshot: RankSnapshot, now: float) -> None:
        is_new = self._found is None
        self._snapshot = snapshot
        self._found = self._diagnose(snapshot)
        if is_new:
            self._report(self._found.stall)
        if is_new and not self._has_timed_out():
            self._round.examine_stall()
        if self._has_timed_out():
            self.is_hang_declared = True
            self._locator.declare_hang(now, self._found.stall.rank)

    def _check_exit(self, snapshot: RankSnapshot) -> None:
        """Report, but never stop, ranks whose programs ended long ago. They may be uploading their results."""
        elapsed_secs = self._progress.elapsed_secs
        samples = snapshot.samples
        locations = snapshot.locations
        is_exiting = all(rank in locations and locations[rank].is_exiting for rank in samples)
        if not samples or not is_exiting:
            return
        if self._exiting_since is None:
            self._exiting_since = elapsed_secs
        secs = elapsed_secs - self._exiting_since
        if secs + JITTER_SECS >= self._settings.stall_secs:
            self.is_exit_blocked = True
            found = self._diagnose(snapshot._replace(pause_secs=secs))
            self._found = found._replace(stall=replace(found.stall, startup=False))
            self._report(self._found.stall)

    def _report(self, stall: ProgressStalled) -> None:
        self._publish(stall)
        summary = f"stalled for {stall.secs} s: {stall.locations or 'no rank reported its stack'}"
        self._locator.broadcast(StallReported(self._round.world.round, summary))

    def find_hang(self, waiter: int | None, *, has_timed_out: bool) -> RunFailure | None:
        """Return the hang, if any, during which the rank ``waiter`` failed, possibly with torch's own timeout."""
        if self.is_hang_declared or not has_timed_out:
            return None if self._found is None else self._create_failure(self._found)
        if self._examined_ranks >= MAX_EXAMINED_RANKS:
            return None
        self._examined_ranks += self._progress.world_size

        if found := self._diagnose_previous_pause(waiter):
            host = self._find_work_before_timeout(waiter, found.shown.pause_secs, self._previous_pause_ended_at)
        elif found := self._diagnose_timeout(waiter):
            host = self._find_work_before_timeout(waiter, self._progress.pause_secs, self._progress.elapsed_secs)
        else:
            return None

        hang = self._create_failure(found)
        return hang.with_notes(explain_working_ranks(0, TORCH_TIMEOUT, host)) if host and not hang.is_outage else hang

    def _find_work_before_timeout(self, waiter: int | None, pause_secs: float, ended_at: float) -> str:
        """Return a host that worked in the second half of the wait of the rank ``waiter``, or an empty string."""
        error = None if waiter is None else self._round.exits.errors.get(waiter)
        timeout_secs = None if error is None else read_timeout_secs(error)
        # A rank that catches the exception can log and clean up for long before its failure is reported.
        secs = min(pause_secs, timeout_secs or inf) - FAILURE_MARGIN_SECS
        began_at = ended_at - pause_secs
        return self._progress.find_working_host(began_at + secs / 2, began_at + secs)

    def _diagnose_previous_pause(self, waiter: int | None) -> _Diagnosis | None:
        """Diagnose a pause that only seemed to end: a rank that NCCL has aborted can enqueue more collectives."""
        previous = self._previous_pause
        if previous is None or previous.pause_secs <= self._progress.pause_secs:
            return None

        current = self._progress.get_samples()
        stuck = {
            rank
            for rank, sample in previous.samples.items()
            if current[rank].counters == sample.counters and current[rank].idle_secs >= sample.idle_secs
        }

        found = self._diagnose(previous, waiter) if stuck else None
        suspects = stuck - {waiter}
        is_consistent = found is not None and (found.stall.rank is None or found.stall.rank in suspects)
        return found if is_consistent else None

    def _diagnose_timeout(self, waiter: int | None) -> _Diagnosis | None:
        """Diagnose the current pause as it was before the rank ``waiter`` timed out."""
        if self._snapshot is None and not self._has_paused_for(MIN_TORCH_TIMEOUT_SECS):
            return None

        # The timeout has changed the ranks' states, so restore those of the snapshot from before it.
        snapshot = self._snapshot or RankSnapshot(0, {}, {}, {})
        samples = self._get_unfinished_samples()
        locations = {}
        for rank, current in samples.items():
            earlier = snapshot.samples.get(rank, current)
            # A rank is idle again after init_process_group has failed.
            if current.probe in (FINISHED, NO_SIGNAL, IDLE) or earlier.probe == WAITING:
                samples[rank] = earlier
            # The waiter has failed since, but its timeout proves that it was alive and waiting.
            if rank == waiter:
                samples[rank] = earlier._replace(probe=earlier.probe.replace(IDLE, STARTING), state="S", silent_secs=0)

            # A rank that has reached its process group since the snapshot is no longer at its old place.
            has_arrived = earlier.probe == IDLE and samples[rank].probe != IDLE
            if (location := snapshot.locations.get(rank)) and not has_arrived:
                locations[rank] = replace(location, is_waiting=True) if rank == waiter else location

        found = self._diagnose(snapshot._replace(samples=samples, locations=locations), waiter)
        found = self._prefer_refreshed_places(found, waiter)
        # If no rank is missing at startup, the connection error is the better lead.
        is_unexplained_startup = found.verdict is None and found.stall.startup
        return None if is_unexplained_startup and self.stall is None else found

    def _prefer_refreshed_places(self, found: _Diagnosis, waiter: int | None) -> _Diagnosis:
        """Show the latest places, unless they may have been read after the rank ``waiter`` timed out."""
        if self._found is None or self._found.shown is self._snapshot:
            return found

        shown = self._found.shown
        if waiter is None or waiter not in shown.locations.keys() & shown.samples.keys():
            return found

        location = shown.locations[waiter]
        is_waiting = location.is_waiting or shown.samples[waiter].probe == WAITING
        if not is_waiting or location.handled or location.is_exiting:
            return found
        return self._add_locations(found, shown)

    def _has_paused_for(self, secs: float) -> bool:
        return self._progress.pause_secs + JITTER_SECS >= max(1, secs)

    def _get_running_samples(self) -> dict[int, RankSample]:
        running = {rank for member in self._round.members for rank in self._round.exits.running_ranks(member)}
        return {rank: sample for rank, sample in self._progress.get_samples().items() if rank in running}

    def _has_stalled(self, secs: float) -> bool:
        # A failed rank already explains the pause.
        is_paused = self._has_paused_for(secs) and self._round.first_failure is None
        return is_paused and any(sample.probe != FINISHED for sample in self._get_running_samples().values())

    def _has_timed_out(self) -> bool:
        if self._round.exits.count:
            # The remaining ranks may be saving results for any length of time.
            return False
        progress = self._progress
        limit = self._settings.startup_secs if self._uses_startup_limit else self._settings.timeout_secs
        # A rank whose progress is unknown may still be making progress.
        is_fully_monitored = progress.monitored_ranks == progress.world_size
        return limit is not None and is_fully_monitored and self._has_paused_for(limit)

    @property
    def _secs_since_work(self) -> float:
        """The time since a rank last worked or loaded a batch in this pause. It is infinite if none has."""
        return self._progress.elapsed_secs - max(self._progress.yielded_at, self._progress.worked_at)

    @property
    def _has_worked_lately(self) -> bool:
        max_gap_secs = min(self._progress.pause_secs / 2, self._settings.timeout_secs or inf)
        return self._secs_since_work + JITTER_SECS < max_gap_secs

    @property
    def _uses_startup_limit(self) -> bool:
        timeout = self._settings.timeout_secs
        startup = self._settings.startup_secs or inf
        is_starting = not self._progress.has_started
        if timeout is None or timeout == startup:
            return is_starting

        now = self._progress.elapsed_secs + JITTER_SECS
        is_loading = now - self._progress.yielded_at < timeout
        # Nearly every program prints while it starts, so one line must not override a short startup limit.
        is_working = now - self._progress.worked_at < (startup if is_starting else timeout)
        if is_loading or is_working:
            # The job may be preparing data, evaluating, saving or skipping old batches, so the longer limit applies.
            return startup > timeout
        return is_starting

    def _get_pause(self, stall: ProgressStalled) -> Pause:
        if not self.is_hang_declared:
            return stall.get_pause()
        if self._uses_startup_limit:
            return stall.get_pause("--hang-startup-timeout")
        # In a world of one rank, any activity counts as progress.
        return replace(stall.get_pause("--hang-timeout"), counts_collectives=self._progress.world_size > 1)

    def _explain_work(self, pause: Pause) -> str:
        """Return the note for a hang in which a rank was working, or an empty string."""
        is_starting = not self._progress.has_started
        is_extended = self._uses_startup_limit != is_starting
        if not self.is_hang_declared or not (is_extended or self._has_worked_lately):
            return ""
        return explain_working_ranks(round(self._secs_since_work), pause.option, self._progress.working_host)

    def _get_unfinished_samples(self) -> dict[int, RankSample]:
        # A rank that failed with a timeout is evidence, but one that finished only looks unresponsive.
        finished = set(self._round.exits.successful_ranks())
        return {rank: sample for rank, sample in self._progress.get_samples().items() if rank not in finished}

    def _diagnose(self, snapshot: RankSnapshot, waiter: int | None = None) -> _Diagnosis:
        progress = self._progress
        samples = snapshot.samples
        locations = snapshot.locations
        progress.groups.update(samples)
        stall = ProgressStalled(round(snapshot.pause_secs), not progress.has_started)

        behind = [rank for rank in progress.groups.find_behind(select_responsive(samples), locations) if rank != waiter]
        located = {rank: locations[rank] for rank in samples if rank in locations}
        has_finished_ranks = bool(self._round.exits.successful_ranks())
        store = self._round.store
        world_size = progress.world_size
        verdict = find_verdict(StallEvidence(samples, behind, located, store, has_finished_ranks, world_size))

        # An outage that explains the stall takes precedence, because it makes healthy ranks look stuck.
        if cut_off := self._find_cut_off_hosts(verdict):
            evidence = describe_unreachable(cut_off, is_current=bool(self._round.outages.list_current()))
            verdict = Verdict([], evidence)
            stall = replace(stall, host=cut_off[0].host, evidence=evidence)
        elif verdict is not None and verdict.ranks:
            rank, *others = verdict.ranks
            evidence = verdict.evidence + (f", like {format_count(len(others), 'other rank')}" if others else "")
            stall = replace(stall, rank=rank, host=progress.find_member(rank).host, evidence=evidence)
        elif verdict is not None:
            stall = replace(stall, evidence=verdict.evidence)

        return self._add_locations(_Diagnosis(stall, verdict, snapshot), snapshot)

    def _find_cut_off_hosts(self, verdict: Verdict | None) -> list[Member]:
        """Return the hosts whose outage explains the stall, or an empty list if ``verdict`` stands."""
        outages = self._round.outages
        if current := outages.list_current():
            return current
        recent = outages.list_disruptive()
        if verdict is None or not recent:
            return recent
        # Their ranks lag because they were cut off or paused.
        ranks = {rank for member in recent for rank in self._round.members[member]}
        return [] if ranks.isdisjoint(verdict.ranks) else recent

    def _add_locations(self, found: _Diagnosis, shown: RankSnapshot) -> _Diagnosis:
        """Return the diagnosis with the ranks' places from ``shown``. Its verdict does not change."""
        # The last reports of a host that is cut off do not show where its ranks are now.
        unknown = {rank for member in self._round.outages.list_current() for rank in self._round.members[member]}
        samples = {rank: sample for rank, sample in shown.samples.items() if rank not in unknown}
        locations = unify_file_names(shown.locations)
        places = group_places(samples, locations, found.stall.rank, self._round.members)

        stall = replace(found.stall, locations=format_places(places) or None)
        if stall.rank is not None and (own := locations.get(stall.rank)):
            stall = replace(stall, function=own.function, file=format_file(own.file), line=own.line)

        read_at = tuple(shown.find_oldest_read(place.ranks) for place in places)
        located = {rank: each for rank, each in locations.items() if rank in samples}
        threads = describe_threads(located)
        evidence = StallEvidence(samples, locations=located, world_size=self._progress.world_size)
        found = found._replace(is_in_one_collective=is_in_one_collective(evidence))
        return found._replace(stall=stall, shown=shown, places=places, read_at=read_at, threads=threads)

    def _add_age(self, place: RankPlace, read_at: float) -> RankPlace:
        secs = self._progress.elapsed_secs - read_at
        return replace(place, age_secs=round(secs)) if secs > MAX_CURRENT_SECS else place

    def _needs_collective_advice(self, found: _Diagnosis) -> bool:
        round_ = self._round
        has_lead = found.verdict or round_.faults or round_.evidence.finding or round_.outages.list_recent()
        return found.is_in_one_collective and not has_lead

    def _create_failure(self, found: _Diagnosis) -> RunFailure:
        places = tuple(map(self._add_age, found.places, found.read_at))
        stall = replace(found.stall, secs=max(found.stall.secs, round(self._progress.pause_secs)))
        failure = RunFailure(FailureKind.HANG, f"hang: {stall.summary}", stall.host, stall.rank)
        verdict = found.verdict or Verdict([], "")

        pause = self._get_pause(stall)
        advice = self._explain_work(pause)
        pause = replace(pause, has_advice=bool(advice), is_in_one_collective=self._needs_collective_advice(found))
        notes = tuple(filter(None, (*found.threads, verdict.hint, advice)))

        failure = replace(failure, is_outage=_is_outage(stall))
        return replace(failure, notes=notes, is_certain=verdict.is_certain, locations=places, pause=pause)

    def _report_straggler(self) -> None:
        previous = self.straggler
        found = self._progress.straggler
        if found.rank is None:
            self.straggler = None
            return
        self.straggler = StragglerFound(found.rank, self._progress.find_member(found.rank).host, found.share)
        if previous is None or previous.rank != found.rank:
            self._publish(self.straggler)
