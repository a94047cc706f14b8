"""The breakdown of a run's wall time, and its phases and rank count over time."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Mapping
from typing import Final, NamedTuple

from flodl_tw.core.membership.window_policy import Phase

MAX_POINTS: Final = 500
"""At this size the curve is downsampled to half, evenly over time."""
MAX_PHASES: Final = 100
"""Only recent phases are kept, because a run can restart indefinitely."""
MAX_SEGMENTS: Final = 200
STARTING: Final = "starting"
PROGRESSING: Final = "progressing"
STALLED: Final = "stalled"
RESTARTING: Final = "restarting"
UNKNOWN: Final = "unknown"
ACTIVITIES: Final = (STARTING, PROGRESSING, STALLED, RESTARTING, UNKNOWN)
MIXED: Final = "mixed"
"""The kind of the segment into which the oldest ones are merged."""


class Segment(NamedTuple):
    kind: str
    start: float
    end: float


class _Point(NamedTuple):
    at: float
    ranks: int


class Timeline:
    """Contiguous segments of activity, and samples of the phase and rank count, in seconds since the run started."""

    def __init__(self, started_at: float, segments: Iterable[Segment] = (), totals: Mapping[str, float] = {}) -> None:
        self.started_at = started_at
        self.segments = list(segments)
        self.totals = {kind: totals.get(kind, 0.0) for kind in ACTIVITIES}
        self._entered: deque[tuple[Phase, float]] = deque([(Phase.WAITING, 0.0)], maxlen=MAX_PHASES)
        self._points = [_Point(0.0, 0)]
        self._min_interval = 0.0
        """Minimum seconds between points. The newest point is always kept."""

    @property
    def end(self) -> float:
        return self.segments[-1].end if self.segments else 0.0

    def extend(self, kind: str, until: float) -> None:
        """Assign the time between the last segment and ``until``, if any, to an activity."""
        segments = self.segments
        start = self.end
        until = round(until, 3)
        if until <= start:
            return
        self.totals[kind] = round(self.totals[kind] + until - start, 3)
        if segments and segments[-1].kind == kind:
            start = segments.pop().start
        segments.append(Segment(kind, start, until))
        if len(segments) > MAX_SEGMENTS:
            segments[:2] = [Segment(MIXED, 0.0, segments[1].end)]

    def record(self, now: float, phase: Phase, ranks: int) -> None:
        last_phase, _ = self._entered[-1]
        if phase is not last_phase:
            self._entered.append((phase, now - self.started_at))
        if ranks != self._points[-1].ranks:
            self._add(_Point(now - self.started_at, ranks))

    def _add(self, point: _Point) -> None:
        points = self._points
        if len(points) > 1 and points[-1].at - points[-2].at <= self._min_interval:
            # The last point was kept only because it was the newest.
            points.pop()
        points.append(point)

        if len(points) == MAX_POINTS:
            # At this interval only about half of the points fit, so adding them again cannot refill the list.
            self._min_interval = 2 * point.at / MAX_POINTS
            self._points = []
            for sample in points:
                self._add(sample)

    def phases(self, now: float) -> list[dict[str, object]]:
        """Return the phases in order, with their durations."""
        starts = [at for _, at in self._entered]
        ends = [*starts[1:], now - self.started_at]
        spans = zip(self._entered, ends, strict=True)
        return [{"phase": phase.value, "secs": round(end - at, 3)} for (phase, at), end in spans]

    def curve(self) -> list[list[float]]:
        """Return ``[seconds, ranks]`` for each change of the rank count."""
        return [[round(at, 3), ranks] for at, ranks in self._points]
