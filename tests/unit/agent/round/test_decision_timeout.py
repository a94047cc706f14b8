"""The wait for the controller's decision."""

from __future__ import annotations

import unittest

from flodl_tw.agent.round.decision_timeout import compute_decision_timeout


class DecisionTimeoutTests(unittest.TestCase):
    def test_timeout_grows_with_the_world_from_a_minute(self) -> None:
        for ranks, secs in ((1, 60), (249, 60), (250, 61), (16_384, 125), (100_000, 460)):
            with self.subTest(ranks=ranks):
                self.assertEqual(compute_decision_timeout(ranks), secs)
