"""The texts of events about hosts."""

from unittest import TestCase

from flodl_tw.core.run.events import HostJoined, HostLost, HostSilent, RanksMayRemain, WorldDelayed


class HostJoinedTests(TestCase):
    def test_spare_has_a_rank_count_but_no_rank_numbers(self):
        member, spare = (HostJoined("c", "10.0.0.3", range(2, 3), "cpu", waits, "") for waits in (False, True))
        self.assertIn(" with rank 2 ", member.text)
        self.assertIn(" as a spare with 1 rank ", spare.text)


class OutageTests(TestCase):
    def test_silent_host_is_announced_with_the_wait_that_applies(self):
        for fields, effect in (
            ({}, "waiting for it"),
            ({"wait_secs": 300}, "waiting for it for up to 5 min (--outage-timeout)"),
            (
                {"wait_secs": 300, "early_secs": 25},
                "waiting for it for up to 5 min (--outage-timeout), or 25 s if the job can restart without it",
            ),
            ({"wait_secs": 300, "early_secs": 25, "is_idle": True}, "it runs no ranks, so the job continues"),
        ):
            with self.subTest(**fields):
                self.assertEqual(HostSilent("b", 9, **fields).text, f"b has not responded for 9 s; {effect}")

    def test_only_a_host_that_was_lost_in_an_outage_is_called_unreachable(self):
        self.assertIn("was unreachable for 5 min 6 s", HostLost("b", "silent", (1,), "", 306).text)
        self.assertNotIn("unreachable", HostLost("b", "silent", (1,), "").text)

    def test_remaining_ranks_are_announced_with_their_hosts_and_their_limit(self):
        for event, text in (
            (RanksMayRemain(("b",), 1, 144, False), "the ranks on b may run until 2 min 24 s after the end"),
            (
                RanksMayRemain(("b", "c"), 100, 30, True),
                "the ranks on b and 99 other hosts may run until 30 s after the end, unless they are paused",
            ),
        ):
            self.assertEqual(event.text, text)

    def test_delayed_world_names_the_first_four_hosts(self):
        for hosts, count, names in (("a", 1, "a"), ("ab", 2, "a and b"), ("abcde", 9, "a, b, c, d and 5 other hosts")):
            text = f"the ranks on {names} may still be running; the next world waits up to 13 s"
            self.assertEqual(WorldDelayed(tuple(hosts), count, 13).text, text)
