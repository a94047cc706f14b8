"""The hosts of stalled ranks, and the summary of a job that is stopped during a stall."""

from unittest.mock import Mock

from twisted.trial.unittest import SynchronousTestCase

from flodl_tw.core.run.stall_text import group_places
from flodl_tw.core.status.summary import format_summary
from flodl_tw.core.wire.extensions import RankLocation
from tests.unit.core.run.reporting import ReportingWorld, sample


def list_places(hosts, size, odd):
    """Return the places of a world in which the ranks in ``odd`` are at a line of their own."""
    members = {Mock(host=host): range(index * size, (index + 1) * size) for index, host in enumerate(hosts)}
    ranks = range(len(hosts) * size)
    locations = {rank: RankLocation(0, rank, "f", "a.py", 1 + (rank in odd), True) for rank in ranks}
    return [place.subject for place in group_places(dict.fromkeys(ranks, sample(1)), locations, None, members)]


class HostTests(SynchronousTestCase):
    def test_each_place_names_its_hosts(self):
        self.assertEqual(list_places(["alder", "birch"], 2, {2, 3}), ["ranks 0-1 on alder", "ranks 2-3 on birch"])

    def test_one_host_or_one_place_needs_no_names(self):
        self.assertEqual(list_places(["alder"], 2, {1}), ["rank 0", "rank 1"])
        self.assertEqual(list_places(["alder", "birch"], 2, ()), ["ranks 0-3"])

    def test_many_hosts_are_counted(self):
        places = list_places([f"n{index}" for index in range(2048)], 8, {0})
        self.assertEqual(places, ["rank 0 on n0", "ranks 1-16383 on n0, n1, n2 and 2045 more hosts"])

    def test_only_one_long_name_is_listed(self):
        self.assertEqual(list_places(["a" * 30, "b" * 30], 2, {0})[1], f"ranks 1-3 on {'a' * 30} and 1 more host")


class StoppedJobTests(SynchronousTestCase):
    def setUp(self):
        self.world = ReportingWorld().train().report(4, 3, 4, secs=130)
        self.reporter = self.world.harness.controller.reporter

    def summarize(self):
        self.world.harness.turn()
        return format_summary(self.reporter.build(self.world.harness.clock.seconds()), self.world.run.state)

    def test_aborted_job_shows_the_stall_at_its_full_length(self):
        self.world.run.abort("enough", "10.0.0.9")
        expected = [
            "rank 1 on h1 has stalled: no progress for 2 min 9 s",
            "  rank 1 is behind in collectives",
            "  ranks 0-2 are at   a.py:7 in step",
            "aborted by the operator: enough",
        ]
        self.assertEqual(self.summarize()[1:], expected)

    def test_interrupted_job_shows_the_stall(self):
        self.reporter.interrupt("SIGTERM")
        self.world.hosts[0].hang_up()
        self.assertEqual(self.summarize()[-2:], ["  ranks 0-2 are at   a.py:7 in step", "received SIGTERM"])

    def test_stall_that_has_ended_is_omitted(self):
        self.world.report(5, 5, 5).run.abort("enough", "10.0.0.9")
        self.assertEqual(self.summarize()[1:], ["aborted by the operator: enough"])

    def test_lost_host_explains_the_stall(self):
        self.world.hosts[2].hang_up()
        self.assertNotIn("stalled", "".join(self.summarize()))
