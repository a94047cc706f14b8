"""A restart while a worker of the last round is still exiting, with a real controller's deadlines."""

import math
from dataclasses import replace

from twisted.internet.defer import Deferred
from twisted.internet.task import deferLater

from flodl_tw.agent.checks.health import HealthChecker
from flodl_tw.agent.gpu.status import RECOVERY_TIMEOUT_SECS
from flodl_tw.agent.round import zombies
from flodl_tw.agent.round.progress_reporter import ProgressReporter
from flodl_tw.core.diagnosis.failure import FailureKind
from flodl_tw.core.wire.progress import encode_progress
from flodl_tw.limits import Limits
from tests.simulation import faults
from tests.simulation.scenario import ScenarioTestCase
from tests.unit.controller.failover.cluster import LEASE
from tests.unit.core.run.reporting import sample


class ZombieTests(ScenarioTestCase):
    def start_with_zombie(self, secs=math.inf, on_term="dies", **options):
        """Start two hosts. A worker of the first will be exiting until ``secs`` from now."""
        self.node, _ = self.start(options=options, grace=30, on_term=on_term)
        self.node.children.sessions = {70}
        self.node.lines.output = []
        gone_at = self.now + secs
        self.patch(zombies, "find_zombies", lambda sessions, pids=None: [71] if self.now < gone_at else [])

    def list_messages(self):
        return [line for line in self.node.lines.output if "PID 71" in line]

    def assert_gives_up_in_time(self):
        self.run_until(self.list_messages)
        deadline = self.now + self.current.barrier.secs_to_deadline()
        self.run_for(deadline - self.now - 20)
        self.assertEqual(self.count("world-forms"), 1)
        self.run_for(10)
        self.assertEqual(self.count("world-forms"), 2)
        _, warning = self.list_messages()
        self.assertIn("gave up", warning)
        self.assert_statuses(0, 0)

    def test_next_round_waits_for_the_worker(self):
        self.start_with_zombie(26)
        faults.crash_rank(self, self.node)
        self.run_for(25)
        self.assertEqual(self.count("world-forms"), 1)
        self.run_for(2)
        self.assertEqual(self.count("world-forms"), 2)
        (line,) = self.list_messages()
        self.assertIn("waiting up to 42 s", line)
        self.assertIsNone(self.process.server.controller.build_report().rounds[0].killed)
        self.assert_statuses(0, 0)

    def test_short_wait_is_silent(self):
        self.start_with_zombie(2)
        faults.crash_rank(self, self.node)
        self.assert_statuses(0, 0)
        self.assertEqual(self.list_messages(), [])

    def test_worker_that_never_exits_after_a_crash(self):
        self.start_with_zombie()
        faults.crash_rank(self, self.node)
        self.assert_gives_up_in_time()

    def test_worker_that_never_exits_after_a_hang(self):
        self.patch(ProgressReporter, "handle", lambda *args: None)
        self.start_with_zombie(**{"hang-timeout": 5})
        self.node.agent.workers.progress.max_grace = 5
        for tick in range(15):
            for node in self.hosts:
                if node.agent.workers:
                    node.agent.workers.link.send_progress(encode_progress(0, tick, 0, tick < 3, [sample(1)]))
            self.run_for(1)
        self.assertIs(self.current.state.first_restart_cause.kind, FailureKind.HANG)
        self.assert_gives_up_in_time()

    def test_time_that_the_ranks_took_to_stop_counts(self):
        self.start_with_zombie(on_term="ignores")
        faults.crash_rank(self, self.hosts[1])
        self.assert_gives_up_in_time()

    def test_larger_timeout_scale_of_the_agent_does_not_extend_the_wait(self):
        self.start_with_zombie()
        self.node.agent._rounds._limits = replace(Limits(), ready=300)
        faults.crash_rank(self, self.node)
        self.assert_gives_up_in_time()

    def test_smaller_timeout_scale_of_the_controller_shortens_the_wait(self):
        self.start_with_zombie()
        talk = self.node.agent.workers.link.talk
        talk.controller_options = replace(talk.controller_options, heartbeat_secs=15)
        self.current.barrier._ready_secs = Limits.at(0.4).ready
        faults.crash_rank(self, self.node)
        self.assert_gives_up_in_time()

    def delay_end_of_round(self, condition):
        self.start_with_zombie(**{"resume-timeout": 120 if self.lease_secs else 0})
        self.run_for(6)
        setattr(self.node, condition, True)
        self.later(19, setattr, self.node, condition, False)
        faults.crash_rank(self, self.hosts[1])

    def test_agent_that_was_frozen_when_the_round_ended(self):
        self.delay_end_of_round("is_frozen")
        self.assert_gives_up_in_time()

    def test_timer_can_start_again_in_a_later_round(self):
        self.delay_end_of_round("is_frozen")
        self.run_for(75)
        self.node.children.sessions = {70}
        self.node.is_frozen = True
        self.later(19, setattr, self.node, "is_frozen", False)
        self.current.restart("new code", "here")
        self.run_for(75)
        self.assertEqual(self.count("world-forms"), 3)
        self.assert_statuses(0, 0)

    def delay_ready(self, condition):
        self.start_with_zombie(**{"resume-timeout": 120 if self.lease_secs else 0})
        faults.crash_rank(self, self.node)
        self.later(43, setattr, self.node, condition, True)
        self.later(63, setattr, self.node, condition, False)
        self.run_for(70)

    def test_agent_that_is_frozen_at_the_deadline(self):
        self.delay_ready("is_frozen")
        self.assert_statuses(0, 0)

    def test_host_that_is_cut_off_at_the_deadline(self):
        self.delay_ready("is_partitioned")
        self.assert_statuses(0, 0)

    def test_host_that_was_cut_off_when_the_round_ended(self):
        self.delay_end_of_round("is_partitioned")
        self.assert_gives_up_in_time()

    def test_host_that_is_often_silent_and_never_ready_is_evicted(self):
        self.start_with_zombie(**{"resume-timeout": 120 if self.lease_secs else 0})
        self.patch(self.node.agent._health, "check_between_rounds", lambda offered: Deferred())
        faults.crash_rank(self, self.node)
        for _ in range(3):
            self.node.is_frozen = True
            self.run_for(15)
            self.node.is_frozen = False
            self.run_for(25)
        self.assertEqual(self.node.status, 1)

    def test_slowest_check_of_the_gpus_still_fits(self):
        self.start_with_zombie()
        self.patch(
            HealthChecker, "check_between_rounds", lambda checker, _: deferLater(checker.reactor, RECOVERY_TIMEOUT_SECS)
        )
        faults.crash_rank(self, self.node)
        self.run_for(54)
        self.assertEqual(self.count("world-forms"), 1)
        self.assert_statuses(0, 0)

    def test_end_of_the_job_does_not_wait(self):
        self.start_with_zombie()
        self.assert_statuses(0, 0)
        self.assertEqual(self.list_messages(), [])

    def test_abort_ends_the_wait(self):
        self.start_with_zombie()
        faults.crash_rank(self, self.node)
        self.run_for(5)
        self.current.abort("enough", "here")
        self.run_for(3)
        self.assertEqual(self.node.status, 1)

    def test_signal_ends_the_wait(self):
        self.start_with_zombie()
        faults.crash_rank(self, self.node)
        self.run_for(5)
        faults.signal_agent(self, self.node)
        self.run_for(3)
        self.assertEqual(self.node.status, 143)


class ResumableZombieTests(ZombieTests):
    lease_secs = LEASE
