"""Under failover, a grace period is saved before a host gets it, and the fence allows for it."""

from signal import SIGTERM

from tests.unit.controller.failover.cluster import FENCE, GRACE, ClusterTestCase

GRANT = 100
LONG_FENCE = FENCE - GRACE + GRANT


class GrantTests(ClusterTestCase):
    def start(self):
        """Train on a and b, whose ranks ignore SIGTERM, with the spare c."""
        self.start_controller(spare_ranks=2)
        self.a, self.b = (self.add_host(name, has_default_grace=True) for name in "ab")
        self.advance(1)
        self.c = self.add_host("c", has_default_grace=True)
        self.b.stop_secs = 10_000
        self.advance(1)

    def restart(self):
        self.current.restart("why", "10.0.0.99", GRANT)
        self.advance(1)

    def measure_replacement(self):
        self.b.is_partitioned = True
        began = self.now
        while not self.c.rounds:
            self.advance(1)
        return self.now - began

    def test_host_learns_nothing_until_the_period_is_saved(self):
        self.start()
        self.is_disk_hung = True
        self.restart()
        self.assertEqual(self.b.children.grace, GRACE)
        self.is_disk_hung = False
        self.advance(1)
        self.assertEqual(self.b.children.grace, GRANT)
        self.assertEqual({state.host: state.grace_secs for state in self.record.sessions}["b"], GRANT)

    def test_fence_allows_for_the_period(self):
        self.start()
        self.restart()
        self.assertEqual(self.measure_replacement(), LONG_FENCE)

    def test_next_controller_allows_for_the_period(self):
        self.start()
        self.restart()
        self.restart_controller()
        self.advance(80)
        self.assertEqual((self.b.outcome, len(self.b.alive), self.a.rounds), (None, 2, [0]))
        self.advance(25)
        self.assertEqual((self.a.rounds, self.b.rounds), ([0, 1], [0, 1]))

    def test_next_controller_fences_a_lost_host_for_the_period(self):
        self.start()
        self.restart()
        self.b.is_partitioned = True
        self.restart_controller()
        # The new controller has been running for 2 s.
        self.assertEqual(self.measure_replacement(), LONG_FENCE - 2)

    def test_later_round_has_the_short_fence_again(self):
        self.start()
        self.b.stop_secs = 1
        self.restart()
        self.advance(3)
        self.assertEqual(self.measure_replacement(), FENCE)

    def test_abort_can_be_shortened_after_the_lease_would_have_expired(self):
        self.start()
        self.current.abort("why", "10.0.0.99")
        self.advance(60)
        self.assertEqual(len(self.b.alive), 2)
        self.current.grace.set_period(0)
        self.advance(2)
        self.assertEqual(self.b.status, 1)

    def test_signal_to_every_launcher_gets_ten_minutes(self):
        self.start_controller()
        hosts = [self.add_host(name, has_default_grace=True) for name in "ab"]
        self.advance(1)
        self.current.grace.handle_launcher_signal()
        for host, secs in zip(hosts, (120, 600), strict=True):
            hosts[0].stop_secs = hosts[1].stop_secs = 10_000
            host.agent.handle_signal(SIGTERM)
            self.advance(1)
            self.assertEqual([each.children.grace for each in hosts], [secs, secs])
