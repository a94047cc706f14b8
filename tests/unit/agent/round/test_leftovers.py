"""What a round tells its ``Children`` about leftovers, and how they affect its outcome."""

from signal import SIGTERM
from unittest.mock import Mock

from flodl_tw.agent.outcome import ALL_CLEAN, stopped
from flodl_tw.agent.round import worker_group
from flodl_tw.agent.workers import exit_watcher
from flodl_tw.core.wire.extensions import UNNEEDED, RoundEnded
from flodl_tw.core.wire.hidden_losses import RanksSettled, SaveLost
from flodl_tw.core.wire.messages import Abort
from flodl_tw.core.wire.notices import DRAFT, ROUND_END, Notice
from tests.unit.agent.outage_link import OUTAGE_SECS, RoundTestCase

FAILURE = Notice(ROUND_END, ("a crash",), "error", is_unplanned=True)
SUMMARY = Notice(DRAFT, ("failed",), "error")


class LeftoverTests(RoundTestCase):
    def succeed(self):
        """Let the rank exit with 0 while a leftover remains."""
        self.start()
        self.children.is_success_final = self.children.can_outlast_grace = False
        self.rank.running = False
        self.children._exited(self.rank, 0)
        self.children.on_leftovers()

    def finish(self):
        self.children._all_gone()
        return self.successResultOf(self.group.done)

    def test_leftovers_are_released_once_the_success_is_confirmed(self):
        self.succeed()
        self.link.release_lease = Mock()
        self.children.on_wait()
        self.assertEqual((self.children.is_success_final, self.link.release_lease.called), (False, False))
        self.receive(Abort(UNNEEDED))
        self.children.on_wait()
        self.assertEqual((self.children.is_success_final, self.link.release_lease.called), (True, True))
        self.assertEqual((self.children.keeps_leftovers, self.children.requests, self.finish()), (True, [], ALL_CLEAN))

    def test_only_the_end_of_a_failed_run_lets_leftovers_outlast_the_grace_period(self):
        for messages, expected in (
            ((FAILURE, SUMMARY, Abort("over")), True),
            ((FAILURE, RoundEnded(0, "a crash", 1)), False),
            ((FAILURE, RoundEnded(0, "a crash", 1), Abort("excluded")), False),
            ((FAILURE, Abort("excluded")), False),
            ((SUMMARY, Abort("aborted by the user")), False),
        ):
            with self.subTest(messages=messages):
                self.succeed()
                for message in messages:
                    self.receive(message)
                self.assertEqual((self.children.requests, self.children.can_outlast_grace), (["terminate"], expected))

    def test_rank_that_has_just_raised_is_spared_only_if_no_round_follows(self):
        self.patch(exit_watcher, "count_moved_bytes", lambda pid: 0)
        for ending, is_spared in (((SUMMARY, Abort("over")), True), ((RoundEnded(0, "a crash", 1),), False)):
            self.start()
            self.children.spare = Mock()
            self.group._await_exit(self.rank, self.rank.session)
            for message in (FAILURE, *ending):
                self.receive(message)
            self.assertEqual(self.children.spare.called, is_spared)

    def test_signal_during_the_wait_gets_the_long_grace_period_and_is_no_success(self):
        self.succeed()
        self.children.is_grace_explicit = False
        self.receive(Abort(UNNEEDED))
        self.group.stop(stopped(SIGTERM), signalled=SIGTERM)
        self.assertEqual((self.children.grace, self.finish()), (600, stopped(SIGTERM)))

    def test_unfinished_writes_fail_the_host_only_if_they_cannot_continue(self):
        for is_stopped, is_container, status in ((False, False, 0), (False, True, 1), (True, False, 1)):
            self.patch(worker_group, "does_exit_kill_leftovers", Mock(return_value=is_container))
            self.succeed()
            self.receive(Abort(UNNEEDED))
            self.children.on_unfinished_writes(is_stopped)
            self.assertEqual(self.finish().status, status)


class SlurmStepTests(RoundTestCase):
    """The host of a Slurm step tells the controller what happens to its leftovers after the success."""

    def setUp(self):
        self.start(slurm_step="7.0")
        self.sent = []
        encode = self.link.talk.encode_extension
        self.link.talk.encode_extension = lambda message: self.sent.append(message) or encode(message)
        self.children.is_success_final = self.children.can_outlast_grace = False
        self.rank.running = False
        self.children._exited(self.rank, 0)
        self.children.on_leftovers()
        self.receive(Abort(UNNEEDED))
        self.children.on_wait()

    def test_lost_save_is_reported(self):
        self.children.on_unfinished_writes(True)
        self.children._all_gone()
        self.assertIn(SaveLost(), self.sent)
        self.assertNotIn(RanksSettled, map(type, self.sent))

    def test_leftovers_that_a_signal_stops_have_not_settled(self):
        self.children.is_grace_explicit = False
        self.children.list_unfinished = lambda: [self.rank]
        self.group.stop(stopped(SIGTERM), signalled=SIGTERM)
        self.wait(40)
        self.children._all_gone()
        self.assertNotIn(RanksSettled, map(type, self.sent))
        # After the run's end, flodl-tw abort could not shorten the stop.
        self.assertIn("send SIGINT", "".join(self.lines))

    def test_oom_kill_of_a_leftover_is_reported(self):
        self.group.count_oom_kills = lambda: 1
        self.children._all_gone()
        self.assertIn(RanksSettled(0, True), self.sent)

    def test_outage_does_not_disturb_the_leftovers(self):
        self.cut(3 * OUTAGE_SECS)
        self.assertEqual((self.children.requests, self.children.deadline), ([], None))
        self.children._all_gone()
        self.assertEqual(self.successResultOf(self.group.done), ALL_CLEAN)
