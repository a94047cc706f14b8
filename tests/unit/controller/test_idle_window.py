"""The join window of a controller that has been idle before a job's hosts arrive."""

from flodl_tw.core.run.settings import AfterRun
from flodl_tw.core.wire.extensions import Torchrun
from flodl_tw.core.wire.negotiation import JoinOptions
from flodl_tw.testing import ClockedController, make_hello
from tests.support.in_memory import MANUAL, InMemoryTestCase, window


class IdleWindowTests(InMemoryTestCase):
    def idle(self, secs, after_run=AfterRun.REARM, **settings):
        self.harness = ClockedController(window(**settings), after_run=after_run)
        self.wait(secs)

    def wait(self, secs):
        self.harness.clock.advance(secs)
        self.harness.turn()

    def join(self, host):
        peer = self.harness.dial()
        peer.join(host=host)
        self.harness.turn()
        return peer

    def join_torchrun(self, host, nnodes):
        peer = self.join(host)
        peer.send(peer.talk.encode_extension(Torchrun(*nnodes, 1, "job")))
        self.harness.turn()
        return peer

    def join_launch(self, host, nnodes):
        peer = self.harness.dial()
        peer.send(peer.talk.hello(make_hello(host), JoinOptions(nnodes=nnodes)))
        self.harness.turn()
        return peer

    def assert_state(self, **expected):
        state = self.harness.state()
        self.assertEqual({key: state[key] for key in expected}, expected)

    def test_hosts_that_arrive_seconds_apart_train_together(self):
        for secs in (0, 299, 360, 599):
            self.idle(secs, target_ranks=2)
            self.join("a")
            self.wait(5)
            self.join("b")
            self.assert_state(phase="training", joined_hosts=2)

    def test_only_the_first_host_restarts_the_timeouts(self):
        self.idle(360, target_ranks=3)
        self.join("a")
        self.wait(100)
        self.join("b")
        self.assert_state(window_remaining_secs=200, cap_remaining_secs=500)
        self.assertEqual(self.harness.controller.run.window.age, 460)
        self.wait(200)
        self.assert_state(phase="training", joined_hosts=2)

    def test_timeouts_restart_after_the_only_host_has_left(self):
        self.idle(0, target_ranks=2)
        self.join("a").reset()
        self.wait(360)
        self.join("b")
        self.assert_state(phase="waiting", window_remaining_secs=300)

    def test_excluded_host_does_not_use_up_the_window(self):
        self.idle(0, target_ranks=2)
        self.harness.controller.run.exclude("bad", "broken", "127.0.0.1")
        self.join("bad")
        self.wait(360)
        self.join("a")
        self.assert_state(phase="waiting", window_remaining_secs=300)

    def test_refused_host_does_not_restart_the_timeouts(self):
        self.idle(360)
        self.join(" ")
        self.assert_state(joined_hosts=0, cap_remaining_secs=240)

    def test_operator_has_the_whole_cap(self):
        self.idle(599, start_mode=MANUAL)
        self.join("a")
        self.wait(599)
        self.assert_state(phase="staging", cap_remaining_secs=1)

    def test_single_run_counts_from_the_controllers_start(self):
        for after_run in set(AfterRun) - {AfterRun.REARM}:
            self.idle(360, after_run, target_ranks=2)
            self.join("a")
            self.assert_state(phase="training", joined_hosts=1)

    def test_cancelled_job_does_not_impose_its_nnodes(self):
        for join in (self.join_torchrun, self.join_launch):
            self.idle(0)
            join("a", (2, 4)).reset()
            self.wait(60)
            join("a", (1, 1))
            self.assert_state(phase="training", joined_hosts=1)
            self.assertIsNone(self.harness.controller.run.window.rounds.max_ranks)

    def test_cancelled_job_does_not_leave_its_quorum(self):
        self.idle(0)
        self.join_launch("a", (2, 2)).reset()
        self.join("b")
        self.assert_state(min_rank_start=1, target_ranks=None, window_remaining_secs=300)

    def test_excluded_host_keeps_its_nnodes(self):
        for join in (self.join_torchrun, self.join_launch):
            self.idle(0)
            self.harness.controller.run.exclude("a", "broken", "127.0.0.1")
            join("a", (2, 2))
            self.join("b")
            self.assert_state(min_rank_start=2)
