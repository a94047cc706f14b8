"""Stops that reach a host's ranks without a stop signal to their agent."""

from signal import SIGTERM

from flodl_tw.core.wire.extensions import RoundEnded
from tests.unit.agent.round.test_worker_group import HostTestCase


class TestExitAfterHangup(HostTestCase):
    rounds = True

    def stops_job(self, code, secs=1):
        stops = []
        self.host.on_fatal_hangup = lambda: stops.append(True)
        self.host.hung_up_at = self.reactor.seconds()
        self.reactor.advance(secs)
        self.children.end(0, code)
        return bool(stops)

    def test_save_within_the_grace_period_stops_the_job(self):
        self.assertTrue(self.stops_job(143, secs=30))

    def test_handler_that_raises_sigterm_stops_the_job(self):
        self.assertTrue(self.stops_job(-SIGTERM))

    def test_later_exit_is_a_failure(self):
        self.assertFalse(self.stops_job(143, secs=31))

    def test_crash_is_a_failure(self):
        self.assertFalse(self.stops_job(1))

    def test_restart_goes_ahead(self):
        self.link.deliver(RoundEnded(3, "a host has joined", 1))
        self.assertFalse(self.stops_job(143))

    def test_stop_by_the_guardian_is_not_a_hangup(self):
        self.children.is_fenced = True
        self.assertFalse(self.stops_job(143))
