"""Bounded history of phases and rank counts."""

from __future__ import annotations

import unittest
from itertools import pairwise
from unittest import mock

from flodl_tw.core.membership.window_policy import Phase
from flodl_tw.core.status.timeline import MAX_PHASES, MAX_POINTS, Timeline


class TimelineTests(unittest.TestCase):
    def test_phase_durations_include_the_current_phase(self) -> None:
        history = Timeline(100.0)
        history.record(101.0, Phase.WAITING, 2)
        history.record(104.5, Phase.TRAINING, 4)
        history.record(106.0, Phase.WAITING, 3)
        actual = [(each["phase"], each["secs"]) for each in history.phases(107.0)]
        self.assertEqual(actual, [("waiting", 4.5), ("training", 1.5), ("waiting", 1.0)])
        self.assertEqual(history.curve(), [[0.0, 0], [1.0, 2], [4.5, 4], [6.0, 3]])

    @mock.patch("flodl_tw.core.status.timeline.MAX_POINTS", 50)
    def test_long_curve_keeps_its_shape_and_its_end(self) -> None:
        history = Timeline(0.0)
        for second in range(1, 200):
            history.record(float(second), Phase.WAITING, second)
            curve = history.curve()
            self.assertLess(len(curve), 50)
            self.assertEqual(curve[-1], [float(second), second])
        gaps = [after - before for (before, _), (after, _) in pairwise(curve)]
        self.assertGreater(len(curve), 50 // 3)
        self.assertTrue(all(0 < gap < 20 for gap in gaps), gaps)

    def test_phase_history_is_bounded(self) -> None:
        history = Timeline(0.0)
        for second in range(1000):
            history.record(float(second), Phase.WAITING if second % 2 else Phase.TRAINING, 1)
        phases = history.phases(1000.0)
        self.assertEqual((len(phases), phases[-1]["secs"]), (MAX_PHASES, 1.0))

    def test_simultaneous_samples_are_merged(self) -> None:
        history = Timeline(0.0)
        for ranks in range(1, 2 * MAX_POINTS):
            history.record(0.0, Phase.WAITING, ranks)
        self.assertEqual(history.curve(), [[0.0, 0], [0.0, 2 * MAX_POINTS - 1]])
