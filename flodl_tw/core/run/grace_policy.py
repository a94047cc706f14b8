"""Chooses the grace period of a stop from its cause, and tells the hosts.

A host without ``--stop-grace`` uses 30 s until it receives a grant. A grant first extends every wait for that host,
so the controller's idea of a period is never shorter than the host's. A failure, a hang and a lost connection get no
grant, and so do not delay the next world.

A rank that handles SIGTERM but is blocked on a dead peer uses its whole period. That happens if the peer's host is
unreachable or, with Lightning's own handler, if the peer is killed. The wait cannot safely be cut short, because a
blocked rank may be waiting for another rank's save, or saving in a thread.

The tests are in ``tests/unit/core/run/test_grace_policy.py``.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

from flodl_tw.core.diagnosis.failure import FailureKind, RunFailure
from flodl_tw.core.membership.ledger import Member
from flodl_tw.core.run.control_links import ControlLinks
from flodl_tw.core.run.cycle import RoundCycle
from flodl_tw.core.run.events import RunEvent, StopDelayed
from flodl_tw.core.run.grants import applies_to
from flodl_tw.core.run.join_window import JoinWindow
from flodl_tw.core.run.restart_policy import RestartPolicy
from flodl_tw.core.run.round import Round
from flodl_tw.core.run.state import RestartCause, RunState
from flodl_tw.core.wire.grace import DEPARTURE_GRACE, LONG_GRACE, GraceGranted, StillStopping

COLLECT_SECS: Final = 1.0
"""Time for the other hosts to name their slow ranks, so that one line lists them all."""
MAX_LISTED_RANKS: Final = 256


@dataclass(eq=False)
class GracePolicy:
    state: RunState
    window: JoinWindow
    links: ControlLinks
    restarts: RestartPolicy
    cycle: RoundCycle
    seconds: Callable[[], float]
    publish: Callable[[RunEvent], None]

    def __post_init__(self) -> None:
        self._is_launcher_stopping = False
        self._report_at: float | None = None

    @property
    def _round(self) -> Round | None:
        return self.cycle.current or self.cycle.previous

    # The causes of a stop

    def handle_launcher_signal(self) -> None:
        """Handle a stop signal to the launcher that contains the controller."""
        self._is_launcher_stopping = True
        round_ = self._round
        # Another controller may continue a resumable run, so its period depends on the hosts that leave.
        if round_ is not None and not round_.is_resumable and not self._has_ended_unplanned(round_):
            self._extend(round_, LONG_GRACE)

    def handle_departure(self, member: Member) -> None:
        """Handle a host whose agent has received a stop signal."""
        round_ = self._round
        if round_ is not None and round_.is_in_doubt(member) and not self._has_ended_unplanned(round_):
            self._extend(round_, DEPARTURE_GRACE if self._can_world_follow(round_) else LONG_GRACE)

    def request_restart(self, secs: float | None) -> None:
        """Keep the period for the operator's restart. The round may still end for another reason, or not at all."""
        round_ = self.cycle.current
        assert round_ is not None
        is_explicit = secs is not None
        round_.grants.requested = GraceGranted(round_.world.round, LONG_GRACE if secs is None else secs, is_explicit)

    def handle_restart(self, round_: Round, cause: RestartCause) -> None:
        """Handle the end of a round, before its hosts learn of it."""
        requested = round_.grants.requested
        if requested is not None and requested.is_explicit:
            self.set_period(requested.secs)
        elif cause is RestartCause.GROWTH or (cause is RestartCause.OPERATOR and requested is not None):
            self._extend(round_, LONG_GRACE)

    def handle_end(self, failure: RunFailure) -> None:
        """Handle the failure of the run, before its hosts learn of it."""
        round_ = self._round
        if round_ is None:
            return

        is_requested = round_ is self.cycle.current and self._is_requested(round_, failure)
        if is_requested or round_.grants.latest is not None:
            self._extend(round_, LONG_GRACE)
        self._send_pending(round_)

    def _is_requested(self, round_: Round, failure: RunFailure) -> bool:
        if failure.kind is FailureKind.STOPPED:
            # A launcher also stops its controller when it gives up after a failure.
            return round_.first_failure is None or self.restarts.continues_on_failure
        return failure.kind is FailureKind.ABORTED

    def set_period(self, secs: float) -> None:
        """Apply the operator's ``--stop-grace`` to the stop that is about to begin, or shorten the current one."""
        round_ = self._round
        if round_ is not None:
            self._grant(round_, GraceGranted(round_.world.round, secs, is_explicit=True))
            round_.grants.slow_until = min(round_.grants.slow_until, self.seconds() + secs)

    def restore(self, member: Member, grant: GraceGranted, secs: float) -> None:
        """Adopt a grant of the previous controller. ``secs`` is the longest period that the host may be using."""
        round_ = self._round
        assert round_ is not None
        self._record_period(round_, member, secs)
        if round_.grants.latest is None:
            round_.grants.latest = grant
            round_.grants.unsent = dict.fromkeys(round_.members)

    def repeat(self, member: Member) -> None:
        """Send a frozen agent its grant again. Its guardian reports the ranks' exit only if a frame is unread."""
        round_ = self._round
        if round_ is not None and round_.grants.latest is not None and member in round_.grants.notified:
            self._send(round_, member, round_.grants.latest)

    def _has_ended_unplanned(self, round_: Round) -> bool:
        """Return whether the ranks are already stopping because of a failure."""
        has_ended = round_ is not self.cycle.current or self.state.has_ended
        return has_ended and round_.grants.latest is None

    def _can_world_follow(self, round_: Round) -> bool:
        if self._is_launcher_stopping and (not round_.is_resumable or len(self.window.departing) >= len(self.links)):
            return False
        return not self.state.has_ended and (round_ is not self.cycle.current or self.restarts.has_budget)

    # Grants

    def _extend(self, round_: Round, secs: float) -> None:
        latest = round_.grants.latest
        if latest is None or not (latest.is_explicit or latest.secs >= secs):
            self._grant(round_, GraceGranted(round_.world.round, secs))

    def _grant(self, round_: Round, grant: GraceGranted) -> None:
        round_.grants.latest = grant
        round_.grants.unsent = dict.fromkeys(round_.members)
        self._send_pending(round_)

    def _send_pending(self, round_: Round) -> None:
        grants = round_.grants
        if grants.latest is None or not grants.unsent:
            return

        # A host that may already be lost would delay the next world by a period that it has never received.
        absent = {member.host for member in (*self.window.unreachable, *self.links.silent)}
        absent.update(self.window.barrier.awaited)
        for member in list(grants.unsent):
            if not self._may_have_ranks(round_, member):
                del grants.unsent[member]
            elif round_.has_assigned(member) and (self.state.has_ended or member.host not in absent):
                del grants.unsent[member]
                self._send(round_, member, grants.latest)

    def _may_have_ranks(self, round_: Round, member: Member) -> bool:
        is_in_round = round_ is self.cycle.current or member in self.window.barrier.stopping
        return is_in_round and member in self.links and member.offer.options.is_extended

    def _send(self, round_: Round, member: Member, grant: GraceGranted) -> None:
        if applies_to(grant, member):
            self._record_period(round_, member, grant.secs)
        round_.grants.notified.add(member)
        self.links.send(member, grant)

    def _record_period(self, round_: Round, member: Member, secs: float) -> None:
        added_secs = max(0.0, secs - round_.grants.get_max_grace(member))
        round_.grants.periods[member] = max(secs, round_.grants.periods.get(member, 0))
        round_.grants.longest_secs = max(secs, round_.grants.longest_secs)
        round_.stops.extend(member)
        self.window.barrier.postpone(member, added_secs)
        if member in round_.restartable:
            round_.restartable[member] += added_secs

    # A stop that is under way

    def list_stopping_hosts(self) -> list[Member]:
        """Return the connected hosts that have been told to stop their ranks, and have yet to report their exit."""
        round_ = self._round
        if round_ is None:
            return []
        if self.state.has_ended:
            return [member for member in round_.grants.notified if member in self.links]
        return [member for member in self.window.barrier.stopping if member in self.links]

    def record_slow_ranks(self, member: Member, report: StillStopping) -> None:
        round_ = self._round
        if round_ is None or report.round != round_.world.round:
            return
        own = round_.members.get(member, ())
        round_.grants.slow_ranks[member] = tuple(rank for rank in report.ranks if rank in own)
        round_.grants.slow_until = max(round_.grants.slow_until, self.seconds() + report.secs)
        self._report_at = self._report_at or self.seconds() + COLLECT_SECS

    def describe_delay(self) -> StopDelayed | None:
        """Return the event about the slow ranks, unless none has been reported or all have exited."""
        round_ = self._round
        if round_ is None:
            return None
        slow = round_.grants.slow_ranks
        ranks = sorted({rank for member in slow if self._may_have_ranks(round_, member) for rank in slow[member]})
        if not ranks:
            return None

        secs = max(0, round(round_.grants.slow_until - self.seconds()))
        is_restart = round_ is not self.cycle.current and self._can_world_follow(round_)
        job_id = self.cycle.settings.job_id or ""
        return StopDelayed(tuple(ranks[:MAX_LISTED_RANKS]), len(ranks), secs, is_restart, job_id)

    def evaluate(self) -> None:
        if (round_ := self._round) is not None:
            self._send_pending(round_)
        if self._report_at is not None and self.seconds() >= self._report_at:
            self._report_at = None
            if delay := self.describe_delay():
                self.publish(delay)

    def secs_to_deadline(self) -> float | None:
        return None if self._report_at is None else max(0.0, self._report_at - self.seconds())
