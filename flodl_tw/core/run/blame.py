"""Rules that identify the rank that stalls or slows a world."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Collection, Iterator, Mapping
from typing import Final, NamedTuple

from flodl_tw.core.wire.extensions import RankLocation
from flodl_tw.core.wire.progress import IDLE, RankSample

MIN_SILENT_SECS: Final = 2
MIN_DISK_WAIT_SECS: Final = 5
STRAGGLER_SAMPLES: Final = 60
MIN_STRAGGLER_SHARE: Final = 0.2
MIN_STRAGGLER_RATIO: Final = 4
"""A straggler must lag at least this many times as often as the median rank."""

Samples = Mapping[int, RankSample]


class Suspects(NamedTuple):
    ranks: list[int]
    evidence: str


class GroupCounters:
    """Finds lagging ranks by comparing how many collectives each has run in a process group.

    Groups whose counts drift apart are ignored: Gloo also counts sends and receives, so a pipeline stage can have a
    lower count without lagging.
    """

    def __init__(self) -> None:
        self._ranges: dict[int, tuple[int, int]] = {}
        self._comparable: set[int] = set()

    def update(self, samples: Samples) -> None:
        counts = defaultdict[int, list[int]](list)
        for sample in samples.values():
            for group, count in sample.counters.items():
                counts[group].append(count)
        previous, self._ranges = self._ranges, {group: (min(seen), max(seen)) for group, seen in counts.items()}
        self._comparable &= counts.keys()
        for group, (low, high) in self._ranges.items():
            old_low, old_high = previous.get(group, (0, 0))
            # A busy group's counts are rarely equal when sampled, but they differ by much less than they grow.
            if low == high > 0 or (old_high and low - old_low >= 2 * (high - low)) or low == old_high > 0:
                self._comparable.add(group)
            elif old_low < low < old_high < high:
                self._comparable.discard(group)

    def find_behind(self, samples: Samples) -> list[int]:
        """Return the ranks that lag in one process group's collectives and are not waiting in another group."""
        lows = {group: low for group, (low, high) in self._ranges.items() if low < high and group in self._comparable}
        return [
            rank
            for rank, sample in samples.items()
            if {count == lows[group] for group, count in sample.counters.items() if group in lows} == {True}
        ]


def find_suspects(samples: Samples, behind: Collection[int], locations: Mapping[int, RankLocation]) -> Suspects | None:
    """Return the ranks most likely to have caused a stall. Ignore symptoms that most ranks share."""
    found = (Suspects(sorted(ranks), evidence) for evidence, ranks in _list_evidence(samples, behind, locations))
    return next((suspects for suspects in found if 0 < 2 * len(suspects.ranks) <= max(2, len(samples))), None)


def _list_evidence(
    samples: Samples, behind: Collection[int], locations: Mapping[int, RankLocation]
) -> Iterator[tuple[str, Collection[int]]]:
    items = samples.items()
    yield "is stopped by a signal or debugger", [rank for rank, sample in items if sample.state in "Tt"]
    blocked = [rank for rank, sample in items if sample.state == "D" and sample.state_secs >= MIN_DISK_WAIT_SECS]
    yield "is blocked in the kernel", blocked
    yield "is unresponsive", [rank for rank, sample in items if sample.silent_secs >= MIN_SILENT_SECS]
    yield "has not called init_process_group", [rank for rank, sample in items if sample.probe == IDLE]
    busy = {rank for rank, location in locations.items() if not location.is_waiting}
    is_complete = len(locations) == len(samples) > 1
    # If the lagging ranks are waiting too and exactly one rank is not, the counters include sends and receives.
    if not (is_complete and len(busy) == 1 and len(samples) > 2 and busy.isdisjoint(behind)):
        yield "is behind in collectives", busy.intersection(behind) or behind
    if is_complete:
        yield "is not waiting for its peers", busy
        lines = {rank: (location.function, location.line) for rank, location in locations.items()}
        common, count = Counter(lines.values()).most_common(1)[0]
        if 2 * count > len(lines):
            yield "has a different stack than its peers", [rank for rank, line in lines.items() if line != common]


class StragglerDetector:
    """Finds a rank that often lags behind the others.

    ``share`` is the fraction of samples in which it lagged, an estimate of how much of the time the others wait for it.
    """

    def __init__(self) -> None:
        self.rank: int | None = None
        self.share = 0.0
        self._behind = Counter[int]()
        self._samples = 0

    def record(self, behind: Collection[int], world_size: int) -> None:
        self._behind.update(behind)
        self._samples += 1
        if self._samples < STRAGGLER_SAMPLES:
            return
        ranks = sorted(range(world_size), key=self._behind.__getitem__)
        worst, median = self._behind[ranks[-1]], self._behind[ranks[(world_size - 1) // 2]]
        self.share = round(worst / self._samples, 2)
        self.rank = ranks[-1] if self.share >= MIN_STRAGGLER_SHARE and worst >= MIN_STRAGGLER_RATIO * median else None
        self._behind.clear()
        self._samples = 0
