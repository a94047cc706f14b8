"""A host that was replaced for a GPU warning returns when its spare is gone."""

from signal import SIGTERM

from flodl_tw.core.wire.extensions import GpuWarning
from tests.unit.controller.failover.cluster import ClusterTestCase


class WarnedHostTests(ClusterTestCase):
    def lose_the_replacement(self, *, has_failover, is_preempted):
        a, b = self.train(spare_ranks=2, max_restarts=5)
        spare = self.add_host("s")
        self.advance(1)
        a.agent.workers.link.send_extension(GpuWarning("GPU 0 needs a reset"))
        self.advance(1)
        self.current.restart("test", "")
        self.advance(5)
        self.assertEqual((list(self.current.window.quarantine), spare.rounds), (["a"], [1]))
        if has_failover:
            self.restart_controller()
            self.advance(2)
        if is_preempted:
            spare.agent.handle_signal(SIGTERM)
        else:
            spare.is_partitioned = True
            self.reset_link(spare)
        self.advance(700)
        self.assertEqual((a.rounds, b.rounds), ([0, 2], [0, 1, 2]))

    def test_host_returns_if_its_replacement_is_lost(self):
        self.lose_the_replacement(has_failover=False, is_preempted=False)

    def test_host_returns_after_a_failover(self):
        self.lose_the_replacement(has_failover=True, is_preempted=False)

    def test_host_returns_if_its_replacement_is_preempted(self):
        self.lose_the_replacement(has_failover=False, is_preempted=True)
