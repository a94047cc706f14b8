"""A snapshot of the ranks' samples and locations during a pause."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import replace
from math import inf
from typing import NamedTuple

from flodl_tw.core.diagnosis.counters import Samples
from flodl_tw.core.wire.extensions import RankLocation
from flodl_tw.core.wire.progress import WAITING


class RankSnapshot(NamedTuple):
    pause_secs: float
    samples: Samples
    locations: dict[int, RankLocation]
    read_at: Mapping[int, float]
    """The time in the round at which each location was read."""

    def merge(self, newer: RankSnapshot) -> RankSnapshot:
        """Return ``newer``, with this snapshot's locations for the ranks that did not reply."""
        # A host sends each path with one rank only, and that rank may have moved on.
        paths = {location.path_id: location.path for location in self.locations.values() if location.path}
        locations = dict(newer.locations)
        for rank, old in self.locations.items():
            if rank not in newer.samples:
                continue
            new = locations.get(rank)
            if new is None:
                locations[rank] = replace(old, path=paths.get(old.path_id, ()))
            elif old.collective and newer.samples[rank].probe == WAITING:
                # The flight recorder is not read again.
                locations[rank] = replace(new, collective=old.collective, group=old.group)
        return newer._replace(locations=locations, read_at={**self.read_at, **newer.read_at})

    def find_oldest_read(self, ranks: Iterable[int]) -> float:
        """Return the time of the oldest location of these ranks, or infinity if they have none."""
        return min((self.read_at[rank] for rank in ranks if rank in self.locations), default=inf)
