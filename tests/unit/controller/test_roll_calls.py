"""Roll calls confirm that ranks finished, on an in-memory controller."""

from flodl_tw.core.membership.window_policy import Phase
from flodl_tw.core.run.settings import OnLoss
from flodl_tw.core.wire.extensions import Present
from flodl_tw.testing import ClockedController, make_hello
from tests.support.in_memory import InMemoryTestCase, window
from tests.unit.controller.agent_cluster import AgentCluster


class RollCallTests(InMemoryTestCase):
    def test_reply_to_an_earlier_roll_call_does_not_confirm_an_exit(self):
        cluster = AgentCluster().play("finish:a finish:b answer:a:0 answer:b:0")
        self.assertIs(cluster.run.phase, Phase.TRAINING)
        self.assertFalse(any(peer.closed for peer in cluster.peers.values()))
        cluster.play("answer:a answer:b")
        self.assertIs(cluster.run.phase, Phase.DONE)

    def test_host_that_leaves_before_its_confirmation_has_not_finished(self):
        harness = ClockedController(window(target_ranks=2, on_loss=OnLoss.CONTINUE))
        run, peers = harness.controller.run, {host: harness.dial() for host in "ab"}
        for host, peer in peers.items():
            peer.send(peer.talk.hello(make_hello(host), AgentCluster.options))
        harness.turn()
        for peer in peers.values():
            peer.messages()
            peer.send(peer.talk.encode_exit(peer.talk.ranks[0], 0))
        harness.turn()
        a, b = peers.values()
        a.hang_up()
        b.send(b.talk.encode_extension(Present(b.messages()[-1].id)))
        harness.turn()
        self.assertEqual([member.host for member in run.round.finished], ["b"])
        self.assertEqual((run.phase, run.state.failure.host), (Phase.FAILED, "a"))
