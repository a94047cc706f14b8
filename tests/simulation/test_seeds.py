"""Schedules in which the full simulation has found a violation."""

from tests.simulation.job import SimulationTestCase


class SeedTests(SimulationTestCase):
    def test_larger_host_that_joins_during_a_restart_gets_the_free_place(self):
        self.assertEqual(self.play_seed(4127, outage_share=0, default_grace_share=0), [], self.describe())

    def test_larger_spare_replaces_a_host_that_finished_in_the_first_round(self):
        self.assertEqual(self.play_seed(6832, outage_share=0, default_grace_share=0), [], self.describe())

    def test_launcher_waits_for_a_replacement_that_is_retrying(self):
        self.assertEqual(self.play_seed(2565, outage_share=0, default_grace_share=0), [], self.describe())

    def test_advice_after_a_final_hang_is_not_a_protocol_error(self):
        self.assertEqual(self.play_seed(11376, default_grace_share=0), [], self.describe())
