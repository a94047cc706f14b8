"""The steps in a report. The field names are JSON keys, both stored and printed.

A round repeats the steps from its ``start_step`` to the previous round's last ``step``. They count even if it ends
before it has repeated them. A job's first round has none, even if it continues an earlier job. After a failover, only
the time of each round's last save is known.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import Final

from flodl_tw.core.json_fields import Fields
from flodl_tw.core.status.step_file import has_changed
from flodl_tw.core.wire.steps import MAX_SECS, MAX_STEP, StepReport, read_optional_secs, read_optional_step, read_step

MAX_SAVES: Final = 64


@dataclass(frozen=True, slots=True)
class Steps:
    """A round's latest ``StepReport``. ``saved_at`` counts from the start of the run."""

    round: int
    first_step: int
    step: int
    start_step: int | None = None
    total_steps: int | None = None
    saved_step: int | None = None
    saved_at: float | None = None
    secs_per_step: float | None = None
    is_later_training: bool = False
    is_final: bool = False

    @classmethod
    def from_report(cls, report: StepReport, at: float) -> Steps:
        """Convert a report that arrived ``at`` seconds into the run."""
        age = report.saved_age_secs
        return cls(
            round=report.round,
            first_step=report.first_step,
            step=report.step,
            start_step=report.start_step,
            total_steps=report.total_steps,
            saved_step=report.saved_step,
            saved_at=None if age is None else round(max(0.0, at - age), 3),
            secs_per_step=report.secs_per_step,
            is_later_training=report.is_later_training,
            is_final=report.is_final,
        )

    @classmethod
    def from_json(cls, body: Fields) -> Steps:
        return cls(
            round=body.get_int("round"),
            first_step=read_step(body, "first_step"),
            step=read_step(body, "step"),
            start_step=read_optional_step(body, "start_step"),
            total_steps=read_optional_step(body, "total_steps"),
            saved_step=read_optional_step(body, "saved_step"),
            saved_at=read_optional_secs(body, "saved_at"),
            secs_per_step=read_optional_secs(body, "secs_per_step"),
            is_later_training=body.get_bool("is_later_training"),
            is_final=body.get_bool("is_final"),
        )

    def estimate_secs_left(self) -> float | None:
        left = (self.total_steps or 0) - self.step
        return _estimate_secs(left, self.secs_per_step) if left > 0 and not self.is_final else None


class SaveTimes:
    """The times of a run's latest saves. An agent knows only those of the current round."""

    def __init__(self) -> None:
        self._times: dict[int, float] = {}

    def record(self, steps: Steps | None) -> None:
        if steps is None or steps.saved_step is None or steps.saved_at is None:
            return
        self._times.pop(steps.saved_step, None)
        self._times[steps.saved_step] = steps.saved_at
        if len(self._times) > MAX_SAVES:
            del self._times[next(iter(self._times))]

    def add_time(self, steps: Steps) -> Steps:
        """Return the steps with the time at which their loaded checkpoint was saved, if that is known."""
        if steps.saved_step is None or steps.saved_at is not None:
            return steps
        return replace(steps, saved_at=self._times.get(steps.saved_step))


@dataclass(frozen=True, slots=True)
class RepeatedSteps:
    """Steps that a restart has undone, and an estimate of their time."""

    count: int = 0
    secs: float | None = None
    is_lower_bound: bool = False

    @classmethod
    def from_json(cls, body: Fields) -> RepeatedSteps:
        return cls(read_step(body, "count"), read_optional_secs(body, "secs"), body.get_bool("is_lower_bound"))


def _estimate_secs(count: int, secs_per_step: float | None) -> float | None:
    # Some programs use a huge total to mean that there is none.
    if secs_per_step is None or count * secs_per_step > MAX_SECS:
        return None
    return round(count * secs_per_step, 3)


def count_repeated(previous: Steps, current: Steps) -> RepeatedSteps | None:
    """Return the steps of an earlier round that the current one repeats, or None if the two cannot be compared."""
    has_other_training = previous.is_later_training or current.is_later_training
    if current.start_step is None or has_other_training or has_changed(previous.total_steps, current.total_steps):
        return None
    count = max(0, previous.step - current.start_step)
    # A round in between may have trained under an agent that reports no steps.
    is_exact = previous.is_final and previous.round == current.round - 1
    secs = _estimate_secs(count, previous.secs_per_step or current.secs_per_step)
    return RepeatedSteps(count, secs, is_lower_bound=not is_exact)


def revise_total(total: RepeatedSteps | None, old: RepeatedSteps | None, new: RepeatedSteps | None) -> RepeatedSteps:
    """Replace one round's share of a job's total. A report keeps too few rounds to add them up again."""
    total = total or RepeatedSteps()
    old = old or RepeatedSteps()
    new = new or RepeatedSteps()
    count = total.count - old.count + new.count
    secs = round((total.secs or 0) - (old.secs or 0) + (new.secs or 0), 3)
    return RepeatedSteps(
        min(count, MAX_STEP), secs if 0 < secs <= MAX_SECS else None, total.is_lower_bound or new.is_lower_bound
    )
