"""Schedules in which the full simulation has found a violation."""

from tests.simulation.job import SimulationTestCase


class SeedTests(SimulationTestCase):
    def test_larger_host_that_joins_during_a_restart_gets_the_free_place(self):
        self.assertEqual(self.play_seed(4127), [], self.describe())
