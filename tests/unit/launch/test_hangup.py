"""What SIGHUP does to a command's agents and its controller. tests/support/stopping has whole commands."""

from signal import SIGHUP, SIGTERM
from unittest.mock import Mock, call

from twisted.trial.unittest import SynchronousTestCase

from flodl_tw.agent.runner import AgentRunner
from flodl_tw.launch.hangup import InProcessJob


class HangupTests(SynchronousTestCase):
    def setUp(self):
        self.agent = Mock(spec=["workers", "stop", "handle_signal"])
        self.agent.workers = Mock()
        self.group = self.agent.workers
        self.group.can_survive_hangup = False
        # The constructor would take over this process's output.
        agents = AgentRunner.__new__(AgentRunner)
        vars(agents).update(_agents=[self.agent], is_stopping=False, has_finished=False, show_log=Mock())
        self.controller = Mock(stop_signals=())
        self.job = InProcessJob(agents, self.controller, Mock())

    def send(self, *numbers):
        for number in numbers:
            self.job.handle_signal(number)

    def test_fatal_signal_stops_the_job_once(self):
        self.send(SIGHUP, SIGHUP)
        self.assertEqual(self.agent.stop.mock_calls, [call(SIGHUP)])
        self.agent.handle_signal.assert_not_called()
        self.assertEqual(self.controller.stop_signals, (SIGHUP,))

    def test_hangup_does_not_disturb_an_earlier_stop(self):
        self.send(SIGTERM, SIGHUP)
        self.agent.stop.assert_not_called()
        self.assertEqual(self.agent.handle_signal.mock_calls, [call(SIGTERM)])

    def test_handled_signal_is_forwarded_and_stops_the_job_only_if_a_rank_dies_of_it(self):
        self.group.can_survive_hangup = True
        self.send(SIGHUP)
        self.assertEqual(self.agent.handle_signal.mock_calls, [call(SIGHUP)])
        self.assertEqual(self.controller.stop_signals, ())

        (on_fatal,) = self.group.hangups.record_hangup.call_args.args
        on_fatal()
        self.assertEqual(self.agent.stop.mock_calls, [call(SIGHUP)])
        self.assertEqual(self.controller.stop_signals, (SIGHUP,))

    def test_controller_stays_for_a_world_that_trains_elsewhere(self):
        self.agent.workers = None
        self.send(SIGHUP)
        self.assertEqual(self.agent.stop.mock_calls, [call(SIGHUP)])
        self.assertEqual(self.controller.stop_signals, ())
