"""The contents of ``FLODL_TW_STEP_FILE``, and what its changes show.

The values travel through these modules:

    agent/round/step_reporter.py  reads the file on rank 0's host
    core/wire/steps.py            carries them to the controller
    core/diagnosis/progress.py    ends the current pause if the step has advanced
    core/status/steps.py          stores them in the report, and counts the repeated steps
    core/status/step_text.py      formats them
"""

from __future__ import annotations

import json
from typing import Final, NamedTuple

from flodl_tw.core.json_fields import Fields, ShapeError
from flodl_tw.core.wire.steps import MAX_SECS, StepReport, read_optional_step, read_step

STEP_FILE_VARIABLE: Final = "FLODL_TW_STEP_FILE"
MAX_FILE_BYTES: Final = 4096


class StepValues(NamedTuple):
    step: int
    start_step: int | None = None
    total_steps: int | None = None
    saved_step: int | None = None


def parse_step_file(data: bytes) -> StepValues:
    """Return the file's values, or raise ShapeError with a reason that does not quote it."""
    if len(data) > MAX_FILE_BYTES:
        raise ShapeError(f"it is larger than {MAX_FILE_BYTES} bytes")
    try:
        # Unlike decode_object, this accepts anything in other keys, such as a loss of NaN.
        values = json.loads(data)
    except (ValueError, RecursionError):
        raise ShapeError("it is not valid JSON") from None
    if not isinstance(values, dict):
        raise ShapeError("it is not a JSON object")
    body = Fields(values, include_values=False)
    return StepValues(
        read_step(body, "step"),
        read_optional_step(body, "start_step"),
        read_optional_step(body, "total_steps"),
        read_optional_step(body, "saved_step"),
    )


def has_changed(before: int | None, after: int | None) -> bool:
    """Return whether two optional values are known to differ."""
    return before is not None and after is not None and before != after


class StepTracker:
    """Follows one training in one round, from its first ``values``. ``now`` is on a monotonic clock.

    The speed comes from the file's modification times, because a read can be up to a second late.
    """

    def __init__(self, values: StepValues, written_at: float, now: float, *, is_later: bool = False) -> None:
        self.values = values
        self._first_step = values.step
        self._is_later = is_later
        self._secs_per_step: float | None = None
        start = values.start_step
        has_trained = start is not None and values.step > start
        self._baseline = (values.step, written_at) if has_trained else None
        """The first finished step and its time. The time before it includes compiling and skipping batches."""
        has_saved = start is not None and (values.saved_step or 0) > start
        self._saved_at = now if has_saved else None

    def is_same_training(self, values: StepValues) -> bool:
        last = self.values
        if values.step < last.step:
            return False
        return not (
            has_changed(last.total_steps, values.total_steps) or has_changed(last.start_step, values.start_step)
        )

    def record(self, values: StepValues, written_at: float, now: float) -> None:
        if values.saved_step != self.values.saved_step:
            self._saved_at = None if values.saved_step in (None, values.start_step) else now
        if values.step not in (self.values.step, values.start_step):
            self._measure(values.step, written_at)
        self.values = values

    def _measure(self, step: int, written_at: float) -> None:
        baseline_step, baseline_at = self._baseline or (step, written_at)
        secs = written_at - baseline_at
        if 0 < secs <= MAX_SECS:
            self._secs_per_step = secs / (step - baseline_step)
        else:
            # This is the first finished step, or the wall clock has been set.
            self._baseline = step, written_at

    def build_report(self, round_number: int, now: float, *, is_final: bool) -> StepReport:
        values = self.values
        return StepReport(
            round=round_number,
            first_step=self._first_step if values.start_step is None else values.start_step,
            step=values.step,
            start_step=values.start_step,
            total_steps=values.total_steps,
            saved_step=values.saved_step,
            # An embedding program's reactor may use the wall clock, and an invalid frame would end the link.
            saved_age_secs=None if self._saved_at is None else min(max(0.0, now - self._saved_at), MAX_SECS),
            secs_per_step=self._secs_per_step,
            is_later_training=self._is_later,
            is_final=is_final,
        )
