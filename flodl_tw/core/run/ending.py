"""Ends a run, and owns its result."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, replace

from flodl_tw.core.diagnosis.failure import FailureKind, RunFailure
from flodl_tw.core.diagnosis.final_failure import add_restart_history, advise_longer_limit, blame_missing_host
from flodl_tw.core.diagnosis.root_cause import is_provisional
from flodl_tw.core.membership.window_policy import DecisionInputs, Phase
from flodl_tw.core.run import events
from flodl_tw.core.run.control_links import ControlLinks
from flodl_tw.core.run.join_window import JoinWindow
from flodl_tw.core.run.restart_policy import RestartPolicy, format_hosts
from flodl_tw.core.run.round import Round
from flodl_tw.core.run.state import RunState
from flodl_tw.core.sanitize import quote_name
from flodl_tw.core.wire.extensions import UNNEEDED
from flodl_tw.core.wire.refusals import RefusalCode


@dataclass(eq=False)
class Ending:
    """The only writer of a run's result, ``RunState.failure``.

    A failure that must end the run is first proposed, and stays pending while the hosts look for a machine fault. A
    failure that no such fault can explain ends the run at once. Evidence that is still in flight can correct the
    result's text afterward, but never turns a failure into a success.
    """

    state: RunState
    window: JoinWindow
    policy: RestartPolicy
    links: ControlLinks
    publish: Callable[[events.RunEvent], None]

    def __post_init__(self) -> None:
        self.pending: RunFailure | None = None
        """The failure with which the run ends once the hosts have replied."""
        self._is_abort_due = False
        self.describe_remaining_ranks: Callable[[], events.RanksMayRemain | None] = lambda: None
        self.on_failure: Callable[[RunFailure], None] = lambda failure: None

    def propose(self, round_: Round, failure: RunFailure) -> None:
        """End the run with a round's failure, after the hosts have been examined. The first proposal wins."""
        is_training = round_.world.round == self.state.round_number and self.state.closed_phase is Phase.TRAINING
        if is_training and self.pending is None and round_.examine_hosts(failure):
            self.pending = failure
        if not is_training or self.pending is None:
            self.fail(round_, failure)

    def decide(self, round_: Round) -> None:
        """End the run with the pending failure, unless replies are outstanding."""
        failure = self.pending
        if failure is not None and not round_.examine_hosts(failure):
            # The cause of a provisional failure may have arrived in the meantime.
            cause = (round_.first_failure or failure) if is_provisional(failure) else failure
            self.fail(round_, round_.cause.reconsider(cause))

    def fail(
        self,
        round_: Round | None,
        failure: RunFailure,
        *,
        expects_world: bool = False,
        inputs: DecisionInputs | None = None,
    ) -> None:
        """End the run now, unless it has already ended. See ``Run.fail`` for the arguments."""
        if self.state.has_ended:
            return
        is_open = self.state.closed_phase is None
        lost = expects_world or not is_open or bool(self.window.ledger.joined_hosts)
        is_aborted = failure.kind is FailureKind.ABORTED
        if not is_aborted:
            failure = self._add_history(self._blame_missing_host(failure, inputs) if is_open else failure)
        self.state.finish(failure)
        self._is_abort_due = True
        self.on_failure(failure)
        if remaining := self.describe_remaining_ranks():
            self.publish(remaining)
        self.publish(events.RunEnded(Phase.FAILED.value, str(failure), lost, inputs, is_aborted))
        if round_ is not None:
            round_.unsent.clear()
            round_.close()

    def finish(self, round_: Round) -> None:
        """End a run whose ranks have all exited. Only under ``--on-loss continue`` can its round have a failure."""
        failure = round_.first_failure and self._add_history(round_.first_failure)
        interruption = None if failure else self.state.signals.find_interruption()
        failure = failure or interruption
        self.state.finish(failure)
        phase = Phase.DONE if failure is None else Phase.FAILED
        text = None if failure is None else str(failure)
        self.publish(events.RunEnded(phase.value, text, lost=failure is not None, is_interrupted=bool(interruption)))
        self.links.abort(text or UNNEEDED)
        round_.close()

    def host_joined(self) -> None:
        """Send the result again, for a host that was admitted after the run's end only to learn it."""
        self._is_abort_due = True

    def send_result(self) -> None:
        """Abort the connected hosts if they do not have the result yet."""
        if self._is_abort_due:
            self._is_abort_due = False
            self.links.abort(UNNEEDED if self.state.failure is None else str(self.state.failure))

    # Corrections after the run has failed

    @property
    def is_provisional(self) -> bool:
        """Whether the run has failed with an error that any direct evidence would replace."""
        return self.state.failure is not None and is_provisional(self.state.failure)

    def replace_cause(self, cause: RunFailure) -> None:
        self.state.failure = self._add_history(cause)

    def revise(self, round_: Round) -> None:
        assert self.state.failure is not None
        self.state.failure = round_.cause.reconsider(self.state.failure)

    def add_note(self, note: str) -> None:
        assert self.state.failure is not None
        self.state.failure = self.state.failure.with_notes(note)

    def _add_history(self, failure: RunFailure) -> RunFailure:
        if self.state.ended_rounds:
            failure = advise_longer_limit(failure)
        restarts = self.state.restarts
        has_left = bool(self.policy.restarts_left)
        return add_restart_history(
            failure, self.state.first_restart_cause, restarts=restarts, has_restarts_left=has_left
        )

    def _blame_missing_host(self, failure: RunFailure, inputs: DecisionInputs | None) -> RunFailure:
        if not self.state.ended_rounds:
            return failure
        ended = self.state.ended_rounds[-1]
        previous = self.policy.previous_members
        present = {member.host for member, _ in self.window.ledger.roster()}
        # A refusal has the quoted name.
        missing = {quote_name(member.host): member.host for member in previous if member.host not in present}
        unhealthy: dict[str, str] = {}
        for each in self.window.refused_hosts:
            if each.refusal.code is RefusalCode.UNHEALTHY and each.host in missing and each.at >= ended.at:
                unhealthy.setdefault(missing[each.host], each.refusal.problem)
        cause = blame_missing_host(
            failure, ended.reason, host_count=len(previous), present=present, unhealthy=unhealthy
        )
        if cause is failure and missing and self._has_waited_in_vain(inputs):
            hosts = format_hosts([member for member in previous if member.host not in present])
            return replace(failure, detail=f"no replacement for {hosts} came in time ({failure.detail})")
        return cause

    def _has_waited_in_vain(self, inputs: DecisionInputs | None) -> bool:
        """Return whether the join window has expired without a quorum."""
        if inputs is None or self.window.expected.is_complete:
            return False
        settings = inputs.settings
        status = inputs.status
        return status.elapsed >= settings.cap_secs and status.joined_ranks < settings.min_rank_start
