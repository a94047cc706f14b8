"""The orders in which a terminal, its shell and logind act. tests/support/stopping has whole commands."""

from signal import SIGHUP, SIGTERM
from unittest.mock import Mock, call

from twisted.internet.task import Clock
from twisted.trial.unittest import SynchronousTestCase

from flodl_tw.launch import hangup


class HangupTests(SynchronousTestCase):
    def setUp(self):
        self.clock = Clock()
        self.has_terminal = True
        self.has_shell = True
        self.patch(hangup, "has_terminal", lambda: self.has_terminal)
        self.patch(hangup, "has_session_leader", lambda: self.has_shell)
        self.agents = Mock(is_stopping=False, has_ranks=True, has_finished=False, can_survive_hangup=False)
        self.job = hangup.TerminalJob(self.agents, Mock(stop_signals=()), Mock(reactor=self.clock))
        self.agents.reset_mock()

    def send(self, *numbers):
        """Return all that the agents have been told, after these signals."""
        for number in numbers:
            self.job.handle_signal(number)
            self.clock.pump([1] * 5)
        return self.agents.mock_calls

    def test_repeats_and_a_logout_do_not_shorten_the_grace_period(self):
        self.has_terminal = self.has_shell = False
        self.assertEqual(self.send(SIGHUP, SIGHUP, SIGTERM, SIGHUP), [call.hang_up()])
        self.assertEqual(self.send(SIGTERM)[1:], [call.handle_signal(SIGTERM)])

    def test_logout_does_not_disturb_an_earlier_stop(self):
        self.agents.is_stopping = True
        self.has_terminal = False
        self.assertEqual(self.send(SIGHUP, SIGTERM), [])

    def test_shell_signals_just_before_the_terminal_closes(self):
        self.job.handle_signal(SIGHUP)
        self.has_terminal = False
        self.clock.advance(1)
        self.assertEqual(self.agents.mock_calls, [call.hang_up()])

    def test_shell_runs_an_exit_trap_before_the_terminal_closes(self):
        self.job.handle_signal(SIGHUP)
        self.clock.advance(1)
        self.has_terminal = False
        self.clock.advance(1)
        self.assertEqual(self.agents.mock_calls, [call.hang_up()])

    def test_delayed_signal_does_not_reach_the_next_round(self):
        self.job.handle_signal(SIGHUP)
        self.agents.groups = [object()]
        self.clock.pump([1] * 5)
        self.assertEqual(self.agents.mock_calls, [])

    def test_busy_shell_signals_late(self):
        self.has_terminal = False
        self.clock.pump([1] * 60)
        self.assertEqual(self.send(SIGHUP), [call.hang_up()])

    def test_signal_to_a_disowned_job_is_forwarded(self):
        self.has_terminal = self.has_shell = False
        self.clock.pump([1] * 5)
        self.assertEqual(self.send(SIGHUP), [call.handle_signal(SIGHUP)])

    def test_controller_stays_for_a_world_that_trains_elsewhere(self):
        self.agents.has_ranks = False
        self.has_terminal = False
        self.assertEqual(self.send(SIGHUP), [call.handle_signal(SIGHUP)])
        self.assertEqual(self.job.controller.stop_signals, ())
