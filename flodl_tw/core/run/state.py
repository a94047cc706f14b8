"""The data of one run, without connections, clocks or callbacks, and its phase transitions."""

from __future__ import annotations

import secrets
from collections import Counter, deque
from copy import deepcopy
from dataclasses import dataclass, field, replace
from enum import Enum
from typing import Final

from flodl_tw.core.diagnosis.failure import RunFailure
from flodl_tw.core.membership.window_policy import Phase
from flodl_tw.core.run.events import CoordinatorChanged
from flodl_tw.core.run.interruption import RoundSignals

RUN_ID_BYTES: Final = 8
MAX_ROUND_HISTORY: Final = 64
OPEN: Final = None
"""The value of ``closed_phase`` while the join window is open. ``waiting`` and ``staging`` are computed, not stored."""
TRANSITIONS: Final[dict[Phase | None, tuple[Phase | None, ...]]] = {
    OPEN: (Phase.FORMING, Phase.FAILED),
    Phase.FORMING: (Phase.TRAINING, Phase.FAILED),
    Phase.TRAINING: (OPEN, Phase.DONE, Phase.FAILED),
    Phase.DONE: (),
    Phase.FAILED: (),
}


class RestartCause(Enum):
    FAILURE = "loss"
    GROWTH = "growth"
    OPERATOR = "operator"
    PREEMPTION = "preemption"


@dataclass(frozen=True, slots=True)
class RoundResult:
    """A round that ended in a restart. ``at`` is in seconds since the run started."""

    round: int
    cause: RestartCause
    reason: RunFailure | str
    at: float


@dataclass(slots=True)
class FailureHistory:
    """Recent failures, from which restart delays and quarantines are decided. All values are JSON types."""

    short_rounds: int = 0
    """Consecutive failed rounds since the last long one."""
    suspect: str | None = None
    """The host that caused the latest failure with a known cause."""
    earlier_suspect: str | None = None
    """The value that ``suspect`` returns to if late evidence clears it."""
    replaced: dict[str, int] = field(default_factory=dict)
    """The failing rank of each host that this run quarantined."""
    replacing: dict[str, int] = field(default_factory=dict)
    """The hosts that were quarantined in this join window, with the world size that spares had to preserve."""


@dataclass(slots=True)
class RunState:
    """The identity, phase, result and restart history of a run. The ledger holds its members."""

    session_salt: bytes = field(repr=False)
    """The key that authenticates control connections."""
    run_id: str = field(default_factory=lambda: secrets.token_hex(RUN_ID_BYTES))
    closed_phase: Phase | None = OPEN
    has_ended: bool = False
    failure: RunFailure | None = None
    round_number: int = 0
    """The current round, or the one that forms next."""
    ended_rounds: deque[RoundResult] = field(default_factory=lambda: deque(maxlen=MAX_ROUND_HISTORY))
    causes: Counter[RestartCause] = field(default_factory=Counter)
    history: FailureHistory = field(default_factory=FailureHistory)
    first_restart_cause: RunFailure | None = None
    restart_request: str | None = None
    """The reason for a pending restart by the operator."""
    reloads_code: bool = False
    """Whether the pending restart must import all modules again."""
    coordinator: CoordinatorChanged = field(default_factory=CoordinatorChanged)
    """The most recent coordinator, which can outlast its round by a few seconds."""
    broken_hosts: set[str] = field(default_factory=set)
    """Hosts on which a GPU of this run has had a proven fault. They are refused while they warn of a bad GPU."""
    gpu_warnings: dict[str, str] = field(default_factory=dict)
    """The warning of each connected host that has a bad GPU, which the job might not use."""
    has_stalled: bool = False
    """Whether this controller has reported a stall in any round."""
    notified_stall: int | None = None
    """The ranks' total of collectives at this round's stall, once ``--notify`` has been told of it."""
    signals: RoundSignals = field(default_factory=RoundSignals)

    @property
    def restarts(self) -> int:
        """The number of restarts that failures caused."""
        return self.causes[RestartCause.FAILURE]

    def copy(self) -> RunState:
        """Return a copy that shares only the failures, which are immutable and can list every rank."""
        failures = (self.failure, self.first_restart_cause, *(ended.reason for ended in self.ended_rounds))
        return deepcopy(self, {id(failure): failure for failure in failures})

    def transition(self, phase: Phase | None) -> None:
        """Enter ``phase``, or raise RuntimeError if ``TRANSITIONS`` does not allow it."""
        if phase not in TRANSITIONS[self.closed_phase]:
            raise RuntimeError(f"invalid phase transition from {self.closed_phase or 'OPEN'} to {phase or 'OPEN'}")
        self.closed_phase = phase
        self.has_ended = not TRANSITIONS[phase]

    def finish(self, failure: RunFailure | None) -> None:
        self.transition(Phase.DONE if failure is None else Phase.FAILED)
        self.failure = failure

    def revise_last_round(self, cause: RunFailure) -> None:
        """Replace the reason for the last restart with a root cause that arrived later."""
        if self.first_restart_cause is self.ended_rounds[-1].reason:
            self.first_restart_cause = cause
        self.ended_rounds[-1] = replace(self.ended_rounds[-1], reason=cause)

    def record_round(self, cause: RestartCause, reason: RunFailure | str, at: float) -> RoundResult:
        """Add the current round to the history and advance the round number."""
        end = RoundResult(self.round_number, cause, reason, at)
        self.ended_rounds.append(end)
        self.causes[cause] += 1
        self.round_number += 1
        self.restart_request = None
        self.reloads_code = False
        self.notified_stall = None
        self.signals = RoundSignals()
        if isinstance(reason, RunFailure):
            self.first_restart_cause = self.first_restart_cause or reason
        return end
