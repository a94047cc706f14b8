"""A controller that finds the run record of a release with another protocol."""

from dataclasses import replace

from flodl_tw.core.failover.record import encode_record
from flodl_tw.core.wire.negotiation import PROTOCOL
from tests.unit.controller.failover.cluster import FENCE, LEASE, ClusterTestCase


class OtherProtocolTests(ClusterTestCase):
    def upgrade(self):
        """Replace the controller with one to which the record, and so its hosts, have another protocol."""
        self.crash()
        self.original = self.stored
        self.record = replace(self.record, protocol=PROTOCOL - 1)
        self.foreign = self.stored = encode_record(self.record)
        self.start_controller()

    def test_run_continues_if_the_previous_release_returns_in_time(self):
        hosts = self.train(spare_ranks=2)
        spare = self.add_host("s")
        self.advance(1)
        self.upgrade()
        self.advance(LEASE / 2)
        self.assertIs(self.stored, self.foreign)
        self.assertIn(
            "previous release again at once, because its ranks stop 12 s", self.run_json()["failover"]["summary"]
        )
        self.assertEqual(self.count("host-resumed"), 0)

        self.crash()
        self.stored = self.original
        self.start_controller()
        self.advance(2 * LEASE)
        self.assertEqual(self.count("host-resumed"), 3)
        self.assertEqual([(host.rounds, len(host.alive)) for host in hosts], [([0], 2)] * 2)
        self.assertIsNone(spare.status)

    def test_nothing_that_the_operator_does_changes_the_record(self):
        self.train()
        self.upgrade()
        self.current.exclude("bad", "it is slow", "127.0.0.1")
        self.advance(1)
        self.current.abort("enough", "127.0.0.1")
        self.advance(1)
        self.assertIs(self.stored, self.foreign)

    def test_new_run_starts_once_the_earlier_ranks_must_be_gone(self):
        for host in self.train(max_restarts=0):
            host.is_partitioned = True
        self.upgrade()
        hosts = [self.add_host(name) for name in "ab"]
        self.advance(FENCE - 1)
        self.assertEqual([host.rounds for host in hosts], [[], []])
        self.assertIn("too late to continue", self.run_json()["failover"]["summary"])
        self.advance(2)
        self.assertEqual([host.rounds for host in hosts], [[0], [0]])
        self.assertEqual((self.record.protocol, len(self.record.sessions)), (PROTOCOL, 2))

    def test_record_without_hosts_delays_nothing_and_keeps_its_quarantine(self):
        self.start_controller()
        self.current.exclude("bad", "it is slow", "127.0.0.1")
        self.advance(1)
        self.upgrade()
        hosts = [self.add_host(name) for name in "ab"]
        self.advance(1)
        self.assertEqual(([host.rounds for host in hosts], list(self.record.quarantine)), ([[0], [0]], ["bad"]))
