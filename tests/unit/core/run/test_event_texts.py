"""The texts of join events."""

from unittest import TestCase

from flodl_tw.core.run.events import HostJoined


class HostJoinedTests(TestCase):
    def test_spare_has_a_rank_count_but_no_rank_numbers(self):
        member, spare = (HostJoined("c", "10.0.0.3", range(2, 3), "cpu", waits, "") for waits in (False, True))
        self.assertIn(" with rank 2 ", member.text)
        self.assertIn(" as a spare with 1 rank ", spare.text)
