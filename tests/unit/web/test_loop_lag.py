"""Reactor lag measurement."""

from __future__ import annotations

import unittest

from twisted.internet.task import Clock

from flodl_tw.web.metrics import LoopLag


class LoopLagTests(unittest.TestCase):
    def setUp(self) -> None:
        self.clock = Clock()
        self.clock.advance(100.5)
        self.lag = LoopLag(self.clock)

    def test_punctual_timers_have_no_lag(self) -> None:
        self.clock.pump([0.25] * 40)
        self.assertEqual((self.lag.samples, self.lag.total_lag_secs), (10, 0.0))

    def test_lag_is_measured_from_due_time(self) -> None:
        self.clock.pump([1, 3.25, 0.75, 1])
        self.assertEqual((self.lag.samples, self.lag.total_lag_secs), (4, 2.25))

    def test_stop_cancels_timer(self) -> None:
        self.lag.stop()
        self.assertEqual(self.clock.getDelayedCalls(), [])
