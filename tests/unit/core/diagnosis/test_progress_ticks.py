"""Which progress reports start a sampling interval. Each interval costs a pass over the whole world."""

from __future__ import annotations

import unittest
from unittest import mock

from flodl_tw.core.diagnosis.progress import WorldProgress
from flodl_tw.core.wire.progress import ACTIVE, RankSample, decode_progress, encode_progress

HOSTS = 10


class TickTests(unittest.TestCase):
    def setUp(self) -> None:
        self.members = [mock.Mock(size=1) for _ in range(HOSTS)]
        self.progress = WorldProgress({member: range(rank, rank + 1) for rank, member in enumerate(self.members)})

    def record(self, host: int, tick: int, now: float) -> bool:
        report = decode_progress(encode_progress(0, tick, 0, 0, [RankSample(ACTIVE, "R", {})]))
        return self.progress.record(self.members[host], report, now)

    def test_backlog_is_replayed_only_for_the_first_host(self) -> None:
        counts = [sum(self.record(host, tick, now=host) for tick in range(1, 41)) for host in range(HOSTS)]
        self.assertEqual(counts[0], 40)
        self.assertEqual(max(counts[1:]), 1)

    def test_ticks_resume_after_the_clock_is_set_back(self) -> None:
        starts = [self.record(0, tick, now) for now, tick in enumerate((900, 1, 2, 3, 4, 5))]
        self.assertEqual(starts, [True, False, False, True, True, True])
