"""An agent replaces a connection on which its heartbeats get no reply."""

from tests.unit.controller.failover.cluster import LEASE, ClusterTestCase


class SilentConnectionTests(ClusterTestCase):
    def test_connection_is_replaced_after_a_restart_of_the_ranks(self):
        a, b = self.train()
        a.exit(1)
        self.advance(3)
        self.wires = [wire for wire in self.wires if wire.host is not a]
        self.advance(2 * LEASE)
        self.assertEqual([(host.rounds, len(host.alive)) for host in (a, b)], [([0, 1], 2)] * 2)
