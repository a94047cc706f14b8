"""What the agent tells its guardian about a pause. ``tests/loopback`` checks the effect on real processes."""

from signal import SIGCONT, SIGSTOP
from unittest import TestCase
from unittest.mock import Mock

from twisted.internet.task import Clock

from flodl_tw.agent.workers.processes import Children
from tests.support.agent_doubles import NoProcess

RANK, OTHER = 101, 102


class PauseTests(TestCase):
    def setUp(self):
        self.steps = []
        self.guardian = NoProcess(Clock(), 30, {})
        self.guardian._send_command = lambda command, session: self.steps.append(f"{command}{session}")
        self.guardian.sessions.signal = lambda number, sessions: self.steps.append((number, set(sessions)))
        for session in (RANK, OTHER):
            self.guardian.sessions.record(session)
        self.children = Children(Clock(), self.guardian, Mock(), 30, exited=Mock(), all_gone=Mock(), log=Mock())
        self.children.start("", (), {}, {}, spawn=lambda *arguments: Mock(pid=RANK, pipes={}))
        self.children.pause()

    def test_guardian_learns_of_the_pause_before_the_ranks_stop(self):
        self.assertEqual(self.steps, ["p101", (SIGSTOP, {RANK})])
        self.assertEqual((self.children.is_paused, self.guardian.sessions.paused), (True, {RANK}))

    def test_repeated_pause_only_repeats_the_signal(self):
        self.children.pause()
        self.assertEqual(self.steps[2:], [(SIGSTOP, {RANK})])

    def test_resume_ends_the_pause_for_the_agent_and_its_guardian(self):
        self.children.resume()
        self.assertCountEqual(self.steps[2:], [(SIGCONT, {RANK}), "c101"])
        self.assertEqual((self.children.is_paused, self.guardian.sessions.paused), (False, set()))

    def test_new_guardian_learns_which_sessions_are_paused(self):
        self.guardian._try_to_start()
        self.assertEqual(self.steps[2:], ["+101", "p101", "+102"])
