"""Decides whether a forwarded signal has interrupted a round whose ranks all exited with 0.

A program may save and exit with 0 at SIGUSR1, or take it as a request and train on. Only the time until its exit tells
these apart. That time counts from the signal's first arrival, so a job that gets it every few minutes can succeed.

Other exit codes count as usual, so a rank that exits with 1 after its save can be restarted. A ``join`` host whose
ranks exit before those of other hosts still exits with 0.
"""

from __future__ import annotations

from dataclasses import dataclass, field

from flodl_tw.core.diagnosis.failure import FailureKind, RunFailure
from flodl_tw.core.wire.interruptions import ABORT_REASONS, SIGNAL_EXIT_SECS, RanksSignaled


@dataclass(slots=True)
class RoundSignals:
    """The forwarded signals of one round. Times are in seconds since the run started, which a failover preserves."""

    first_times: dict[str, float] = field(default_factory=dict)
    """When each signal first reached a rank on any host."""
    last_exit_at: float | None = None
    """When the last of all ranks exited, or None while any is running."""

    def record(self, message: RanksSignaled, now: float) -> None:
        at = now - message.age_secs
        self.first_times[message.signal] = min(at, self.first_times.get(message.signal, at))

    def find_interruption(self) -> RunFailure | None:
        """Return the run's result if a signal has interrupted it, provided that no rank has failed."""
        if self.last_exit_at is None:
            return None
        recent = [(at, name) for name, at in self.first_times.items() if self.last_exit_at - at <= SIGNAL_EXIT_SECS]
        if not recent:
            return None
        _, name = min(recent)
        return RunFailure(FailureKind.INTERRUPTED, ABORT_REASONS[name])
