"""Only a host of the current world may announce the addresses from which its ranks use the store."""

from flodl_tw.core.wire.extensions import Advertised
from tests.support.in_memory import InMemoryTestCase
from tests.support.restarts import Cluster


class AdvertisedTests(InMemoryTestCase):
    def test_host_outside_the_world_is_disconnected(self):
        for hosts, sender, is_closed in (("ab", "a", False), ("abs", "s", True), ("a", "a", True)):
            cluster = Cluster(hosts)
            peer = cluster.peers[sender]
            peer.send(peer.talk.encode_extension(Advertised(("10.0.0.7",))))
            cluster.harness.turn()
            self.assertEqual(peer.closed, is_closed, hosts)
