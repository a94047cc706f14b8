"""What a host tells the controller about the signals that it has forwarded."""

from signal import SIGUSR1
from unittest.mock import Mock

from twisted.internet.task import Clock
from twisted.trial.unittest import SynchronousTestCase

from flodl_tw.agent.round import forwarded_signals
from flodl_tw.agent.workers.signal_path import Effect
from flodl_tw.core.wire.interruptions import RanksSignaled


class ReportTests(SynchronousTestCase):
    def setUp(self):
        self.effect = Effect.HANDLED
        self.is_ignored_by_program = False
        self.patch(forwarded_signals, "predict_effect", lambda *args: self.effect)
        self.patch(forwarded_signals, "is_ignored", lambda *args: self.is_ignored_by_program)
        self.clock = Clock()
        self.sent = []
        self.children = Mock()
        self.rank = Mock(running=True)
        link = Mock(send_extension=self.sent.append)
        ranks = {self.rank: Mock()}
        self.signals = forwarded_signals.ForwardedSignals(self.clock, link, self.children, Mock(), ranks, 3)

    def exit_after(self, secs):
        self.clock.advance(secs)
        self.rank.running = False
        self.signals.handle_success()
        return self.sent

    def test_age_counts_from_the_first_signal(self):
        for _ in range(2):
            self.signals.forward(SIGUSR1)
            self.clock.advance(400)
        self.assertEqual(self.exit_after(1), [RanksSignaled(3, "SIGUSR1", 801)])

    def test_ignored_signal_does_not_count(self):
        self.effect = Effect.IGNORED
        self.is_ignored_by_program = True
        self.signals.forward(SIGUSR1)
        self.assertEqual(self.exit_after(1), [])

    def test_signal_that_a_wrapper_ignores_counts_only_if_the_whole_job_got_it(self):
        self.effect = Effect.IGNORED
        self.signals.forward(SIGUSR1)
        self.children.guardian.has_job_signal.return_value = False
        self.assertEqual(self.exit_after(1), [])
        self.children.guardian.has_job_signal.return_value = True
        self.assertEqual(self.exit_after(0), [RanksSignaled(3, "SIGUSR1", 1)])

    def test_scheduler_may_signal_the_ranks_first(self):
        self.exit_after(0)
        self.clock.advance(0.1)
        self.signals.forward(SIGUSR1)
        self.assertEqual(self.sent, [RanksSignaled(3, "SIGUSR1", 0)])

    def test_signal_after_the_exit_does_not_count(self):
        self.exit_after(0)
        self.clock.advance(1)
        self.signals.forward(SIGUSR1)
        self.assertEqual(self.sent, [])
