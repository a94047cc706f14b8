"""The next world waits for ranks that may still run on a host whose connection broke."""

from flodl_tw.core.run.cycle import FENCE_MARGIN_SECS
from tests.support.in_memory import InMemoryTestCase
from tests.unit.controller.agent_cluster import STOP_GRACE, AgentCluster


class FencingTests(InMemoryTestCase):
    def assert_fenced(self, steps):
        cluster = AgentCluster("abs").play(f"{steps} wait:{STOP_GRACE + FENCE_MARGIN_SECS - 0.5}")
        self.assertEqual(cluster.world, "")
        self.assertEqual(cluster.play("wait:0.5").world, "sb")

    def test_protocol_error_delays_the_next_world(self):
        self.assert_fenced("garble:a")

    def test_reset_delays_the_next_world(self):
        self.assert_fenced("drop:a")

    def test_protocol_error_between_rounds_delays_the_next_world(self):
        self.assert_fenced("crash:b+garble:a")

    def test_orderly_close_does_not_delay_the_next_world(self):
        self.assertEqual(AgentCluster("abs").play("close:a").world, "sb")
