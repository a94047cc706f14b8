"""The time for which hosts and the join window wait for a world."""

from dataclasses import replace

from flodl_tw.core.diagnosis.failure import FailureKind
from flodl_tw.core.wire.extensions import CanRestart, Ready
from flodl_tw.testing import ClockedController
from tests.support.in_memory import InMemoryTestCase, join_hosts
from tests.support.restarts import Cluster, rounds
from tests.unit.controller.agent_cluster import AgentCluster


class FormationWaitTests(InMemoryTestCase):
    def test_host_that_joins_between_rounds_waits_only_for_the_join_window(self):
        cluster = Cluster().play("wait:0")
        cluster.drop("a")
        cluster.harness.turn()
        self.assertEqual(cluster.join("c").formation_wait_secs, 600)


class ElasticCluster(AgentCluster):
    options = replace(AgentCluster.options, nnodes=(1, 3))


class LastCallTests(InMemoryTestCase):
    def test_restart_by_the_operator_does_not_wait_for_more_nodes(self):
        cluster = ElasticCluster(target=None).play("wait:30")
        cluster.run.restart("new code", "127.0.0.1")
        cluster.play("wait:0")
        self.assertEqual((cluster.world, cluster.run.rounds.number), ("ab", 1))


class ExpectedHostsTests(InMemoryTestCase):
    """A scheduler has started exactly two hosts, and the world needs both."""

    def setUp(self):
        super().setUp()
        self.harness = ClockedController(replace(rounds(2, quorum=2), expected_hosts=2))
        self.job = self.harness.controller.run
        self.peers = join_hosts(self.harness, 2)
        self.harness.turn()
        for peer in self.peers:
            peer.messages()
            peer.send(peer.talk.encode_extension(CanRestart()))
        self.job.exclude("h0", "ECC errors", "127.0.0.1")
        self.harness.turn()
        for peer in self.peers:
            peer.send(peer.talk.encode_extension(Ready(0)))
        self.harness.clock.advance(100)

    def test_run_waits_while_the_operator_can_include_the_excluded_host(self):
        self.job.include("h0", "127.0.0.1")
        self.harness.turn()
        self.assertEqual((self.job.failure, self.job.round.world.round), (None, 1))

    def test_run_fails_at_once_when_the_excluded_host_leaves(self):
        self.assertIsNone(self.job.failure)
        self.peers[0].hang_up()
        self.harness.turn()
        self.assertIs(self.job.state.failure.kind, FailureKind.JOIN_WINDOW)
