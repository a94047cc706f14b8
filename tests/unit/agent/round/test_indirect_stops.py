"""Stops that reach a host's ranks without a stop signal to their agent."""

from signal import SIGINT, SIGTERM

from flodl_tw.agent.outcome import stopped
from flodl_tw.core.wire.extensions import RoundEnded
from flodl_tw.core.wire.notices import INTERRUPT, Notice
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


class TestRelayedInterrupt(HostTestCase):
    rounds = True

    def play(self, *events):
        for event in events:
            if isinstance(event, int):
                self.host.stop(stopped(event), signalled=event)
            else:
                self.link.deliver(event)
        return self.children.requests

    def test_ranks_get_sigint_although_the_round_ends_before_the_signal(self):
        self.assertEqual(self.play(Notice(INTERRUPT), RoundEnded(3, "a host is leaving", 1), SIGINT), ["2 forwarded"])
        self.assertEqual(len(self.lines), 1)

    def test_notice_after_the_signal_is_not_a_second_signal(self):
        self.assertEqual(self.play(SIGINT, Notice(INTERRUPT)), ["2 forwarded"])
        self.assertEqual(self.play(SIGINT), ["2 forwarded", "15 forwarded"])

    def test_further_signals_escalate_as_without_the_notice(self):
        self.assertEqual(self.play(Notice(INTERRUPT), SIGINT, SIGINT, SIGINT), ["2 forwarded", "15 forwarded", "kill"])

    def test_end_of_ssh_after_the_notice_does_not_cut_the_save_short(self):
        self.assertEqual(self.play(Notice(INTERRUPT), SIGTERM), ["2 forwarded"])

    def test_notice_after_the_end_of_ssh_is_ignored(self):
        self.assertEqual(self.play(SIGTERM, Notice(INTERRUPT)), ["15 forwarded"])

    def test_ranks_that_are_saving_for_a_restart_get_no_other_signal(self):
        self.assertEqual(self.play(RoundEnded(3, "a crash", 1), Notice(INTERRUPT), SIGINT), ["15"])
