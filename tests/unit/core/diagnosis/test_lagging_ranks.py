"""The thresholds at which a rank counts as behind, or as a straggler."""

from unittest import TestCase

from flodl_tw.core.diagnosis.counters import STRAGGLER_SAMPLES, GroupCounters, StragglerDetector
from tests.unit.core.run.reporting import sample


def find_behind(*history):
    """Return the lagging ranks after a series of samples, each with one count of collectives per rank."""
    groups = GroupCounters()
    for counts in history:
        samples = dict(enumerate(map(sample, counts)))
        groups.update(samples)
    return groups.find_behind(samples)


def find_straggler(*lags):
    """Return the straggler, given the number of samples in which each rank lagged."""
    detector = StragglerDetector()
    for number in range(STRAGGLER_SAMPLES):
        detector.record([rank for rank, count in enumerate(lags) if number < count], len(lags))
    return detector.rank


class GroupCounterTests(TestCase):
    def test_counts_that_have_never_agreed_do_not_identify_a_rank(self):
        self.assertEqual(find_behind((0, 5, 5)), [])
        self.assertEqual(find_behind((0, 0, 0), (0, 5, 5)), [])

    def test_counts_that_agreed_once_identify_a_rank(self):
        self.assertEqual(find_behind((1, 1, 1), (1, 5, 5)), [0])

    def test_rank_that_stopped_at_the_previous_highest_count_is_behind(self):
        self.assertEqual(find_behind((4, 5, 5), (5, 9, 9)), [0])
        self.assertEqual(find_behind((3, 5, 5), (4, 9, 9)), [])

    def test_counts_must_grow_twice_as_much_as_they_differ(self):
        self.assertEqual(find_behind((10, 11, 11), (16, 19, 19)), [0])
        self.assertEqual(find_behind((10, 11, 11), (15, 18, 18)), [])


class StragglerTests(TestCase):
    def test_straggler_lags_four_times_as_often_as_the_median_rank(self):
        self.assertEqual(find_straggler(1, 20, 5), 1)
        self.assertIsNone(find_straggler(1, 19, 5))

    def test_straggler_lags_in_a_fifth_of_the_samples(self):
        self.assertEqual(find_straggler(0, 12, 0), 1)
        self.assertIsNone(find_straggler(0, 11, 0))

    def test_one_of_two_ranks_can_be_a_straggler(self):
        self.assertEqual(find_straggler(30, 2), 0)
