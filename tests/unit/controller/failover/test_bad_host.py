"""The wait for a bad host's replacement survives a failover."""

from signal import SIGTERM

from flodl_tw.controller import controller
from flodl_tw.logs.journal import Journal
from tests.unit.controller.failover.cluster import ClusterTestCase


class BadHostTests(ClusterTestCase):
    def fail_rank(self, host):
        host.ranks[-1].code = 1
        host.ranks[-1].exit_at = host.now()
        self.advance(10)

    def test_failovers_neither_cancel_nor_extend_the_wait(self):
        self.patch(controller, "Journal", lambda: Journal(wall=lambda: self.now))
        bad, _ = self.train(spare_ranks=2, min_rank_start=4, max_restarts=9, restart_backoff=0)
        spare = self.add_host("s")
        self.advance(1)
        self.fail_rank(bad)
        self.fail_rank(bad)
        spare.agent.handle_signal(SIGTERM)
        self.advance(20)
        self.restart_controller()
        self.fail_rank(bad)
        self.advance(100)
        self.restart_controller()
        self.advance(150)
        self.assertEqual(bad.rounds, [0, 1, 3])
        self.advance(60)
        self.assertEqual(bad.rounds, [0, 1, 3, 4])
