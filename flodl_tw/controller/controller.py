"""The controller, which owns the current run and its timers but no sockets."""

from __future__ import annotations

import secrets
from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Final

from twisted.internet.defer import Deferred
from twisted.internet.interfaces import IDelayedCall, IReactorTime
from twisted.python.failure import Failure

from flodl_tw.controller.agent_requests import AgentRequests
from flodl_tw.controller.announcer import Announcer
from flodl_tw.controller.client_queries import ClientQueries
from flodl_tw.controller.import_relay import ImportRelay
from flodl_tw.controller.job_hooks import JobHooks
from flodl_tw.core.diagnosis.failure import FailureKind, RunFailure
from flodl_tw.core.membership.ledger import Member
from flodl_tw.core.membership.quarantine import Quarantine
from flodl_tw.core.membership.window_policy import Phase, describe_formation, describe_window
from flodl_tw.core.membership.world import World
from flodl_tw.core.output_tail import OutputTail
from flodl_tw.core.run.events import Event, HostJoined, RankExitReported, RunResumed, WindowOpened
from flodl_tw.core.run.run import Run, RunEnd
from flodl_tw.core.run.settings import RunSettings
from flodl_tw.core.run.state import RunState
from flodl_tw.core.status.event_counts import EventCounts
from flodl_tw.core.status.notification import Notification, Occasion
from flodl_tw.core.status.output_archive import OutputArchive
from flodl_tw.core.status.report import Report
from flodl_tw.core.status.report_builder import ReportBuilder
from flodl_tw.core.status.state_json import StateJson
from flodl_tw.core.status.timeline import Timeline
from flodl_tw.core.tokens import SALT_BYTES
from flodl_tw.core.wire.hidden_losses import RanksSettled
from flodl_tw.core.wire.kills import RanksKilled
from flodl_tw.core.wire.lost_stdout import StdoutLost
from flodl_tw.core.wire.notices import Notice
from flodl_tw.core.wire.steps import StepReport
from flodl_tw.core.wire.stop_failures import StopFailed
from flodl_tw.logs.journal import Journal
from flodl_tw.util.one_shot import OneShot
from flodl_tw.util.timers import PendingCall, after, call_guarded

if TYPE_CHECKING:
    from flodl_tw.controller.host_examiner import HostExaminer
    from flodl_tw.controller.startup_checks import StartupChecks
    from flodl_tw.core.failover.registry import SessionRegistry

MAX_PAST_RUNS: Final = 16
"""Results of earlier runs to keep, so that a client that polls rarely does not miss one."""
TICK_SECS: Final = 0.001
"""Timer resolution and minimum delay. A clock could round a shorter delay to zero."""


class NoWorldError(Exception):
    """The run ended before its world formed. The message gives the reason."""


class Controller:
    """Starts one run at a time and advances its state at most once per reactor iteration.

    ``token`` (16 bytes) authenticates hosts; changing it affects only new connections. If it is None, any host
    may join and each run generates its own key (``salt``). With ``rearm``, a new run follows each one.
    """

    def __init__(
        self,
        clock: IReactorTime,
        settings: RunSettings,
        *,
        token: bytes | None = None,
        rearm: bool = False,
        hooks: JobHooks | None = None,
    ) -> None:
        self.clock = clock
        self.settings = settings
        self.token = token
        self.journal = Journal()
        self.requests = AgentRequests(clock)
        self.clients = ClientQueries()
        self.output = OutputArchive()
        self.event_counts = EventCounts()
        self.journal.listen(self.event_counts.record)
        self.reporter = ReportBuilder(clock.seconds())
        self.journal.listen_to_batches(self._report_event)
        self.started_at = self.journal.wall_clock()
        """The Unix time at which the current run started."""
        self.quarantine: Quarantine = {}
        self.sessions: SessionRegistry | None = None
        """None unless ``--resume-timeout`` is set."""
        self.on_notification: Callable[[Notification], None] = lambda notification: None
        self._rearm = rearm
        self._hooks = hooks or JobHooks()
        self.create_run()
        self.journal.listen_to_batches(lambda events: self.announcer.handle_event(events[0]))
        self.results: deque[RunEnd] = deque(maxlen=MAX_PAST_RUNS)
        self.last_result: RunEnd | None = None
        """The latest earlier run that any host tried to join. An idle controller's empty runs do not replace it."""
        self._evaluation_call: IDelayedCall | None = None
        self._timer: PendingCall | None = None
        self._timer_due = 0.0
        self._stopped = False

    @property
    def credentialed(self) -> bool:
        return self.token is not None

    @property
    def timeline(self) -> Timeline:
        return self.reporter.timeline

    def report_view(self) -> dict[str, object]:
        """Return the part of the current run's report that the dashboard's link shows."""
        return self.build_report().as_public_json()

    def build_report(self) -> Report:
        """Return the current run's report."""
        return self.reporter.build(self.clock.seconds())

    def resume_report(self, earlier: Report) -> None:
        """Continue the report that the previous controller of the current run saved."""
        self.reporter = ReportBuilder(self.clock.seconds(), earlier)

    def finish_summary(self) -> Notice | None:
        """Return the current run's summary without waiting for more evidence, or None if the run has not ended."""
        return self.announcer.update_summary() if self.run.state.has_ended else None

    def describe_end(self) -> Notification:
        """Return a job's last notification. Call this after ``stop``."""
        return self.announcer.describe_end(self.finish_summary())

    def record_job(self, job_id: str, command: tuple[str, ...], script: str | None) -> None:
        """Name the launcher's job in the current run's report."""
        report = self.reporter.report
        report.job_id = job_id
        report.command = command
        report.script = script

    def record_signal(self, name: str, host: str, *, is_stop: bool) -> None:
        """Record that the launcher on ``host`` received a signal. The failures that follow a stop are not blamed."""
        self.reporter.record_signal(name, self.clock.seconds())
        if is_stop:
            self.run.grace.handle_launcher_signal()
            self.reporter.interrupt(name)
            self.reporter.begin_stop(self.run, self.clock.seconds(), name)
            self.announcer.interruption = self.announcer.interruption or f"the launcher on {host} received {name}"
            self.run.announce_controller_leaving()

    def record_launcher_failure(self, reason: str) -> None:
        """Record why the launcher is giving up. Call this before ``stop``."""
        self.reporter.record_launcher_failure(reason)

    def record_output(self, round_number: int, rank: int, tail: OutputTail) -> None:
        """Keep the output of a rank of the launcher's own agent, if it is from the latest round."""
        latest = self.output.latest
        if latest is not None and latest.number == round_number:
            latest.tails[rank] = tail

    def record_kill(self, member: Member, killed: RanksKilled) -> None:
        """Add a host's killed ranks to the report. Ignore them unless they are its own."""
        round_ = self.run.latest_round
        own = () if round_ is None else round_.members.get(member, ())
        if all(rank in own for rank in killed.ranks):
            self.reporter.record_kill(killed)

    def record_lost_stdout(self, member: Member, lost: StdoutLost) -> None:
        self.reporter.record_lost_stdout(member.host, lost.error)

    def record_lost_save(self, member: Member) -> None:
        self.reporter.record_lost_save(member.host)

    def record_settled_ranks(self, member: Member, settled: RanksSettled) -> None:
        round_ = self.run.latest_round
        if round_ is not None and settled.round == round_.world.round:
            round_.settled[member] = settled.has_oom_kill

    def record_stop_failure(self, member: Member, failed: StopFailed) -> None:
        """Add a rank that died during a planned stop to the report. Ignore it unless it is the host's own."""
        round_ = self.run.latest_round
        if round_ is not None and failed.rank in round_.members.get(member, ()):
            self.reporter.record_stop_failure(failed)

    def record_steps(self, member: Member, report: StepReport) -> None:
        """Record the latest round's steps. Ignore them unless the host has rank 0."""
        round_ = self.run.latest_round
        if round_ is not None and 0 in round_.members.get(member, ()):
            self.run.record_step(report.round, report.step)
            self.reporter.record_steps(report, self.clock.seconds())

    def _report_event(self, events: Sequence[Event]) -> None:
        # Only joins are batched. The report needs neither them nor the exits, which are the most frequent events.
        if type(events[0].payload) not in (HostJoined, RankExitReported):
            self.reporter.record(events[0], self.run, self.clock.seconds())

    def previous_runs(self) -> list[dict[str, object]]:
        """Return the results of earlier runs, for ``run.json``."""
        return [
            {
                "run_id": end.run_id,
                "phase": end.phase.value,
                "failure": end.failure,
                "failure_kind": end.cause and end.cause.kind.value,
            }
            for end in self.results
        ]

    @property
    def salt(self) -> bytes:
        """The key that authenticates new control connections and operator requests."""
        return self.token or self.run.session_salt

    def state_json(self) -> bytes:
        return self._state_json.body()

    def when_formed(self) -> Deferred[World]:
        """Return a Deferred for the current run's world. It fails with NoWorldError if none forms."""
        return self._formed.wait()

    def when_over(self) -> Deferred[RunEnd]:
        """Return a Deferred for the run's result. It fires when all its connections close or the controller stops."""
        return self._ended.wait()

    def set_first_host(self, host: str) -> None:
        """Give rank 0 to ``host`` in later rounds."""
        self.settings = self.run.settings = replace(self.settings, first_host=host)

    def start(self) -> None:
        """Open the current run's join window. Call as soon as the port listens, in the same reactor iteration."""
        if self.run.is_resumable:
            age = max(0, self.journal.wall_clock() - self.started_at)
            self.run.window.open(age=age)
            self.timeline.started_at = self.clock.seconds() - age
            self.journal.publish(self.run.run_id, RunResumed(self.run.rounds.number, len(self.run.links)))
            # The round may have failed before its hosts were examined.
            self._start_checks()
            self.schedule_evaluation()
            return
        self.run.window.open()
        self.reporter = ReportBuilder(self.clock.seconds())
        self.started_at = self.journal.wall_clock()
        window = self.settings.window
        # A launched job's nodes bring its size with them.
        is_launched = self.settings.required_run_id is not None
        formation = describe_formation(
            window, self.settings.rounds.rank_multiple, rearms=self._rearm, has_hint=not self.settings.is_job
        )
        opened = WindowOpened(
            describe_window(window, rearms=self._rearm),
            window.cap_secs,
            window.start_mode.value,
            self.credentialed,
            window.min_rank_start,
            window.target_ranks,
            self.run.window.format_progress(),
            "the world forms once the job's nodes have joined" if is_launched else formation,
        )
        self.journal.publish(self.run.run_id, opened)
        self._update_timer()

    def stop(self, reason: str = "the controller was stopped") -> None:
        """Abort the run on every host, unless it is resumable. The multiplexer closes the remaining connections."""
        self._stopped = True
        self.reporter.finish_stop(self.clock.seconds())
        if self._checks is not None:
            self._checks.stop()
        if self._examiner is not None:
            self._examiner.stop()
        self._cancel_timer()
        if self._evaluation_call is not None:
            self._evaluation_call.cancel()
            self._evaluation_call = None
        is_active = self.run.is_open or self.run.links or self.run.coordinator.state.is_alive
        if is_active and not self.run.is_resumable:
            self.run.fail(RunFailure(FailureKind.STOPPED, reason))
        # Send any Abort that became due in this reactor iteration.
        self._evaluate()
        # The run may have failed only now, which begins a stop. Left unfinished, that would imply a killed launcher.
        self.reporter.finish_stop(self.clock.seconds())
        self.announcer.stop()
        self._notify(self.run, self._formed, self._ended)

    def disable_rearm(self) -> None:
        self._rearm = False

    def schedule_evaluation(self) -> None:
        """Schedule one check of the run's deadlines and state transitions for the end of this reactor iteration."""
        if self._evaluation_call is None and not self._stopped:
            self._evaluation_call = self.clock.callLater(0, call_guarded, self._run_scheduled_evaluation)

    def create_run(self, state: RunState | None = None) -> None:
        """Replace the current run with a new one, or with one restored from a previous controller's ``state``."""
        salt = self.token or secrets.token_bytes(SALT_BYTES)
        publish = self.journal.publish
        self.run = Run(
            self.settings,
            salt,
            self.clock.seconds,
            self.schedule_evaluation,
            publish,
            rearms=self._rearm,
            quarantine=self.quarantine,
            state=state,
        )
        if self.sessions is not None:
            self.sessions.watch(self.run)
        self.announcer = Announcer(self.clock, self.run, self.build_report, self._hooks, self._send_notification)
        self.imports = ImportRelay(self.run)
        self._checks: StartupChecks | None = None
        self._examiner: HostExaminer | None = None
        self._state_json = StateJson(self.run)
        self._formed: OneShot[World] = OneShot()
        self._ended: OneShot[RunEnd] = OneShot()

    def _send_notification(self, notification: Notification) -> None:
        if notification.occasion is Occasion.STALL and self.sessions is not None:
            self.sessions.request_save()
        self.on_notification(notification)

    def _evaluate(self) -> None:
        number = self.run.rounds.number
        self.announcer.greet_late_hosts()
        self.run.evaluate()
        self.output.observe(self.run)
        if self.run.round is not None:
            self.reporter.observe(self.run, self.clock.seconds())
        if self.run.rounds.number != number:
            self._formed = OneShot()
        self.journal.flush()
        self.output.update_result(self.reporter.report)
        self.announcer.observe()

    def _run_scheduled_evaluation(self) -> None:
        self._evaluation_call = None
        self._evaluate()
        self._start_checks()
        run = self.run
        formed = self._formed
        ended = self._ended
        if run.is_over and self._rearm:
            self._start_next_run(run)
        self._notify(run, formed, ended)
        self.timeline.record(self.clock.seconds(), self.run.phase, self.run.ledger.joined_ranks)
        self._update_timer()

    def _start_checks(self) -> None:
        """Start the current round's startup checks and its examiner, once."""
        run = self.run
        last = self._checks
        if run.state.closed_phase is not Phase.TRAINING or run.round is None:
            return
        if last and last.round is run.round:
            return
        # Imported here to keep them out of the startup time.
        from flodl_tw.controller.host_examiner import HostExaminer
        from flodl_tw.controller.startup_checks import StartupChecks

        publish = partial(self.journal.publish, run.run_id)
        reported = last.reported if last else set()
        self._checks = StartupChecks(
            self.clock,
            self.requests,
            run,
            run.round,
            publish,
            self.schedule_evaluation,
            reported,
            self.reporter.record_software,
        )
        self._checks.start()
        self._examiner = HostExaminer(self.requests, run, run.round)

    def _start_next_run(self, last: Run) -> None:
        self.results.append(last.result)
        if last.expects_world:
            self.last_result = last.result
        self._cancel_timer()
        self.create_run()
        for member, secs in last.outages.list_unpaused_hosts().items():
            self.run.barrier.fence(member, secs)
        self.start()
        if last.round is not None:
            last.round.drop_store()

    def _notify(self, run: Run, formed: OneShot[World], ended: OneShot[RunEnd]) -> None:
        if run.round is not None:
            formed.fire(run.round.world)
        if run.is_over or self._stopped:
            formed.fire(Failure(NoWorldError(run.failure)))
            ended.fire(run.result)

    def _update_timer(self) -> None:
        """Keep one timer that fires no later than the run's next deadline."""
        secs = self.run.secs_to_deadline()
        if secs is None:
            self._cancel_timer()
            return
        secs = max(secs, TICK_SECS)
        due = self.clock.seconds() + secs
        if self._timer is not None and due < self._timer_due - TICK_SECS:
            self._cancel_timer()
        if self._timer is None:
            self._timer_due = due
            self._timer = after(self.clock, secs, self._on_timer)

    def _on_timer(self) -> None:
        self._timer = None
        self.schedule_evaluation()

    def _cancel_timer(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
