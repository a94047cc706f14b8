"""The state transitions of a run's flodl coordinator."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, replace

from flodl_tw.core.diagnosis.failure import FailureKind, RunFailure
from flodl_tw.core.membership.world import LaunchSettings
from flodl_tw.core.run.coordinator import CoordinatorState
from flodl_tw.core.run.ending import Ending
from flodl_tw.core.run.events import CoordinatorChanged
from flodl_tw.core.run.round import Hold, Round
from flodl_tw.core.run.state import RunState


@dataclass(eq=False)
class CoordinatorTracker:
    state: RunState
    ending: Ending
    publish: Callable[[CoordinatorChanged], None]
    schedule_evaluation: Callable[[], None]

    def record_start(self, round_: Round, pid: int) -> None:
        self._set(round_, CoordinatorChanged(round_.world.round, CoordinatorState.STARTING, pid))

    def record_ready(self, round_: Round, launch: LaunchSettings) -> None:
        """Let the hosts start their ranks, with the launch settings that the coordinator chose."""
        round_.world = replace(round_.world, launch=launch)
        round_.release(Hold.COORDINATOR)
        self._set(round_, replace(self.state.coordinator, state=CoordinatorState.RUNNING))

    def record_exit(self, round_: Round, exit_code: int | None, error: str | None) -> RunFailure | None:
        """Record the exit, and return the round's failure if there is an ``error``."""
        if error is not None and self.state.failure is not None and round_.first_failure is not None:
            # The launcher exits only after its links close, so the root cause can arrive after a rank's failure.
            self.ending.add_note(error)
        state = CoordinatorState.EXITED if error is None else CoordinatorState.FAILED
        pid = None if exit_code is None else self.state.coordinator.pid
        self._set(round_, CoordinatorChanged(round_.world.round, state, pid, exit_code, error))
        if error is None:
            return None
        first = round_.first_failure
        return first.with_notes(error) if first else RunFailure(FailureKind.COORDINATOR, error, exit_code=exit_code)

    def finish(self, round_: Round) -> bool:
        """Note that all ranks have exited. Return whether the run can end without waiting for a coordinator."""
        if round_.coordinator is CoordinatorState.RUNNING:
            self._set(round_, replace(self.state.coordinator, state=CoordinatorState.FINISHING))
        return round_.coordinator is not CoordinatorState.FINISHING

    def _set(self, round_: Round, status: CoordinatorChanged) -> None:
        self.state.coordinator = status
        round_.coordinator = status.state
        self.publish(status)
        self.schedule_evaluation()
