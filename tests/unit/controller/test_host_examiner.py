"""When hosts are asked for their changes, and how the replies affect a run, with in-memory hosts."""

from dataclasses import replace

from flodl_tw.controller import agent_requests
from flodl_tw.core.diagnosis.failure import FailureKind
from flodl_tw.core.run.restart_policy import GPU_CHECK_SECS
from flodl_tw.core.run.settings import HangSettings, OnLoss
from flodl_tw.core.wire.extensions import Departing, GpuWarning, Ready
from flodl_tw.core.wire.host_changes import Change, ChangeKind
from flodl_tw.core.wire.negotiation import DEFAULT_OPTIONS, JoinOptions
from flodl_tw.core.wire.rank_errors import RankError
from flodl_tw.testing import make_hello
from tests.support.examiner import CUDA, DOWN, FULL, RESET, ExaminerTestCase
from tests.support.restarts import BUG, TIMEOUT, rounds


class FailureTests(ExaminerTestCase):
    def test_spare_replaces_a_faulty_host_after_one_failure(self):
        self.form(rounds(2, spare_ranks=1))
        self.changes["a"] = (Change(ChangeKind.XID, "0", 31),)
        self.changes["b"] = (RESET, Change(ChangeKind.GPU_ECC, "0", 1))
        self.crash(CUDA)
        self.assertEqual((self.world, self.asked), ("as", ["a", "b"]))
        self.assertEqual(self.job.window.quarantine["b"].reason, "GPU 0 on b needs a reset")
        self.assertEqual((self.lines[0], "".join(self.lines).count("needs a reset")), ("GPU 0 on b needs a reset:", 1))
        self.assertEqual(self.count_faults(), {"gpu": 1})

    def test_link_is_not_blamed_while_the_host_at_its_other_end_is_silent(self):
        self.form(rounds(2, spare_ranks=1))
        self.silent, self.changes["a"] = "b", (DOWN,)
        self.crash(TIMEOUT)
        self.wait(5)
        cause = self.job.state.ended_rounds[0].reason
        self.assertEqual((cause.kind, self.job.window.quarantine), (FailureKind.RANK_EXIT, {}))
        self.assertIn("data0 on a went down; a host that did not reply", cause.notes[-1])

    def test_simulated_host_that_was_not_asked_is_not_a_silent_host(self):
        self.form(rounds(3, spare_ranks=1), "abcs", foreign="c")
        self.changes["b"] = (DOWN,)
        self.crash(TIMEOUT)
        self.assertEqual(self.world, "asc")

    def test_simulated_host_that_was_lost_is_a_silent_host(self):
        self.form(rounds(3, spare_ranks=2), "abcst", foreign="c")
        first_round = self.job.round
        self.silent, self.changes["b"] = "b", (DOWN,)
        self.crash(TIMEOUT)
        self.peers.pop("c").hang_up()
        self.silent = ""
        self.exchange()
        self.assertEqual((self.world, self.job.window.quarantine), ("abs", {}))
        self.assertIn("a host that did not reply", first_round.faults[0].verdict.hint)

    def test_only_peer_with_a_simulated_host_may_have_lost_power(self):
        self.form(rounds(2, spare_ranks=1), foreign="b")
        self.changes["a"] = (DOWN,)
        self.crash(TIMEOUT)
        self.assertEqual(self.job.window.quarantine, {})

    def test_failures_do_not_count_while_another_host_has_a_fault(self):
        self.form(rounds(2, spare_ranks=1))
        self.changes["b"] = (DOWN,)
        for _ in range(2):
            self.crash(RankError("its last line", "watchdog: no step for 60 s"))
        self.assertEqual((self.world, self.job.window.quarantine), ("ab", {}))

    def test_spare_is_preferred_to_a_failed_host_whose_link_is_only_a_note(self):
        self.form(rounds(2, spare_ranks=1))
        self.changes["a"] = (DOWN,)
        self.crash(RankError("its last line", "Network is unreachable"))
        self.assertEqual((self.world, self.job.window.quarantine["a"].is_precaution), ("sb", True))

    def test_host_whose_gpu_asks_to_be_drained_is_replaced_only_by_a_spare(self):
        for hosts, world in (("abs", "as"), ("ab", "ab")):
            self.form(rounds(2, spare_ranks=1), hosts)
            self.changes["b"] = (Change(ChangeKind.GPU_DRAIN, "0"),)
            self.crash(CUDA)
            self.assertEqual((self.world, self.job.state.ended_rounds[0].reason.host), (world, "a"))

    def test_host_with_a_proven_fault_stays_out_if_its_replacement_is_lost(self):
        self.form(rounds(2, quorum=2, spare_ranks=1), hold_secs=0)
        self.changes["b"] = (RESET,)
        self.crash(CUDA)
        self.peers.pop("s").hang_up()
        self.exchange()
        self.assertEqual((self.job.round, list(self.job.window.quarantine)), (None, ["b"]))

    def test_host_stays_without_a_spare(self):
        self.form(rounds(2), "ab")
        self.changes["b"] = (DOWN,)
        self.crash(TIMEOUT)
        self.assertEqual((self.world, self.job.window.quarantine), ("ab", {}))
        self.assertEqual(self.job.state.ended_rounds[0].reason.host, "b")

    def test_fault_is_the_result_if_no_host_replaces_the_one_that_left(self):
        for wait_secs in (100, 0):
            self.form(rounds(2, quorum=2), "ab")
            self.changes["b"] = (RESET,)
            self.crash(CUDA, is_ready=False)
            self.send("a", Ready(0))
            self.peers["b"].hang_up()
            self.harness.turn()
            self.harness.clock.pump([wait_secs] * 20)
            self.harness.controller.stop()
            self.assertRegex(self.job.failure, "^GPU 0 on b needs a reset.*no other host replaced b")

    def leave(self, host, error, changes=()):
        """Fail the round, and disconnect the host before the next one."""
        self.changes[host] = changes
        self.crash(error, is_ready=False)
        self.peers.pop(host).hang_up()
        for other in self.peers:
            self.send(other, Ready(0))
        self.harness.turn()

    def dial(self, host, options=DEFAULT_OPTIONS):
        peer = self.peers[host] = self.harness.dial()
        peer.send(peer.talk.hello(make_hello(host, 1), options))
        self.harness.turn()
        peer.messages()

    def test_unhealthy_host_is_the_result_if_no_world_forms(self):
        for hosts, wait_secs, note in (("a", 0, " on a$"), ("ab", 100, r": no other host replaced a \(quorum")):
            self.form(rounds(len(hosts), quorum=len(hosts)), hosts)
            self.leave("a", BUG)
            self.dial("stranger", JoinOptions(unhealthy="its own problem"))
            self.dial("a", JoinOptions(unhealthy="scratch is not mounted"))
            self.harness.clock.pump([wait_secs] * 20)
            self.harness.controller.stop()
            self.assertRegex(self.job.state.failure.headline, "^host 'a' is unhealthy: scratch is not mounted$")
            self.assertRegex("\n".join(self.job.state.failure.notes), f"(?m)^cannot restart{note}")

    def test_stop_is_finished_if_the_job_fails_only_when_its_controller_stops(self):
        self.form(rounds(1, quorum=1), "a")
        controller = self.harness.controller
        controller.record_job("job", (), None)
        self.leave("a", CUDA, (RESET,))
        controller.stop()
        self.assertEqual(controller.reporter.report.stop.state, "stopped")

    def test_host_with_a_proven_fault_trains_again_only_once_it_is_repaired(self):
        self.form(rounds(2, quorum=2), "ab")
        self.leave("b", CUDA, (RESET,))
        self.dial("b")
        self.assertIsNone(self.job.round)
        self.send("b", GpuWarning("GPU 0 needs a reset"))
        self.harness.clock.pump([1] * (GPU_CHECK_SECS + 1))
        self.assertEqual((self.job.round, self.job.ledger.member("b")), (None, None))
        self.dial("b")
        self.harness.clock.pump([1] * (GPU_CHECK_SECS + 1))
        self.assertEqual(self.world, "ab")

    def test_only_the_quarantined_host_is_told(self):
        self.form(rounds(2, spare_ranks=1))
        told = []
        self.patch(self.job.links, "send", lambda member, message: told.append((member.host, message.lines[0])))
        self.job.exclude("s", "noisy", "10.0.0.1")
        self.assertEqual([(host, line[:15]) for host, line in told], [("s", "quarantined 's'")])

    def test_stop_is_the_result_if_the_faulty_host_stayed(self):
        self.form(rounds(2), "ab")
        self.changes["b"] = (DOWN,)
        self.crash(TIMEOUT, is_ready=False)
        self.harness.controller.stop()
        self.assertIs(self.job.state.failure.kind, FailureKind.STOPPED)

    def test_final_failure_waits_for_the_replies(self):
        for policy in ({"restarts": 0}, {"fatal_exit_codes": frozenset([1])}):
            self.form(rounds(2, **policy), "ab")
            self.changes["a"] = (FULL,)
            self.crash(BUG)
            self.assertIn("/ckpt on a is full", self.job.state.failure.notes[-1])
            self.assertEqual(self.job.round.unread_sources, {"kernel log": 2})

    def test_failure_after_a_blocked_restart_has_the_fault(self):
        self.form(rounds(2), "ab", foreign="b")
        self.job.round.finished[self.job.ledger.member("b")] = None
        self.changes["a"] = (RESET,)
        self.crash(CUDA)
        self.assertRegex(self.job.failure, "^GPU 0 on a needs a reset.*already finished")

    def test_silent_host_delays_the_result_by_five_seconds_and_is_not_blamed(self):
        self.form(rounds(2, restarts=0), "ab")
        self.silent, self.changes["a"] = "b", (FULL,)
        self.crash(BUG)
        self.wait(4)
        self.assertFalse(self.job.state.has_ended)
        self.wait(1)
        self.assertEqual((self.job.state.failure.host, len(self.job.state.failure.notes)), ("a", 1))

    def test_cause_that_arrives_during_the_wait_replaces_a_consequence(self):
        self.form(rounds(2, restarts=0), "ab")
        self.silent = "b"
        self.crash(TIMEOUT)
        self.crash(BUG, "b")
        self.wait(5)
        self.assertEqual(self.job.state.failure.raised, BUG)

    def test_script_error_restarts_without_the_replies(self):
        self.form(rounds(2, spare_ranks=1))
        self.silent, self.changes["a"] = "ab", (FULL, DOWN)
        self.crash(BUG)
        self.assertEqual((self.job.round.world.round, self.world), (1, "ab"))
        self.silent = ""
        self.exchange()
        self.assertEqual(self.job.state.ended_rounds[0].reason.notes, ())
        self.assertEqual([line.split()[1] for line in self.lines[-2:]], ["data0", "file"])

    def test_reply_after_a_script_error_quarantines_the_host_and_keeps_the_cause(self):
        self.form(rounds(2, spare_ranks=1))
        self.silent, self.changes["a"] = "a", (RESET,)
        self.crash(BUG, is_ready=False)
        self.silent = ""
        self.exchange()
        self.assertIs(self.job.state.ended_rounds[0].reason.kind, FailureKind.RANK_EXIT)
        self.assertEqual(self.job.window.quarantine["a"].reason, "GPU 0 on a needs a reset")
        self.assertEqual((list(self.job.window.quarantine), "".join(self.lines).count("needs a reset")), (["a"], 1))

    def test_late_proof_keeps_a_suspect_out(self):
        self.form(rounds(2, spare_ranks=1))
        self.crash(BUG)
        self.silent, self.changes["a"] = "a", (RESET,)
        self.crash(BUG, is_ready=False)
        self.assertTrue(self.job.window.quarantine["a"].is_guess)
        self.silent = ""
        self.exchange()
        self.assertFalse(self.job.window.quarantine["a"].is_guess)

    def test_run_that_continues_keeps_the_fault_for_its_result(self):
        self.form(replace(rounds(2), on_loss=OnLoss.CONTINUE), "ab")
        self.changes["a"] = (RESET,)
        self.crash(CUDA)
        self.assertEqual((self.job.state.has_ended, self.job.round.first_failure.kind), (False, FailureKind.HOST_FAULT))

    def test_hosts_that_are_slow_to_reply_do_not_keep_others_from_being_asked(self):
        self.patch(agent_requests, "MAX_IN_FLIGHT", 1)
        self.form(rounds(2, restarts=0), "ab")
        self.silent, self.changes["b"] = "a", (RESET,)
        self.crash(CUDA)
        self.wait(5)
        self.assertRegex(self.job.failure, "^GPU 0 on b needs a reset")

    def test_flodl_agents_are_not_asked(self):
        self.form(rounds(2, restarts=0), "ab", foreign="ab")
        self.crash(CUDA)
        self.assertEqual((self.asked, self.job.state.has_ended), ([], True))

    def test_stopping_the_controller_cancels_the_requests(self):
        self.form(rounds(2), "ab")
        self.silent = "ab"
        self.crash(CUDA)
        self.harness.controller.stop()
        self.assertEqual(self.harness.controller.requests._pending, {})


class StallTests(ExaminerTestCase):
    def form_with(self, restarts=0, **limits):
        self.form(replace(rounds(2, restarts=restarts, spare_ranks=1), hangs=HangSettings(**limits)))
        self.wait(3, has_progress=True)

    def test_healthy_round_asks_nothing(self):
        self.form_with(stall_secs=5)
        self.wait(30, has_progress=True)
        self.assertEqual(self.asked, [])

    def test_fault_during_a_stall_is_printed_but_ends_nothing(self):
        self.form_with(stall_secs=5)
        self.changes["b"] = (DOWN,)
        self.wait(30)
        self.assertIn("interface data0 on b went down", self.lines[-1])
        self.assertEqual((self.world, self.asked, self.job.round.first_failure), ("ab", ["a", "b"], None))
        self.changes.clear()
        self.wait(2, has_progress=True)
        self.assertEqual(self.job.round.faults, [])
        self.crash(TIMEOUT)
        self.assertNotIn("data0", self.job.failure)

    def test_progress_after_a_failure_keeps_its_faults(self):
        self.form_with(stall_secs=5)
        self.changes["b"] = (DOWN,)
        self.wait(10)
        self.job.round.is_examined = True
        self.wait(2, has_progress=True)
        self.assertEqual([fault.change for fault in self.job.round.faults], [DOWN])

    def test_stall_that_is_found_after_a_failure_does_not_replace_its_request(self):
        self.form_with(stall_secs=5)
        self.silent = "ab"
        self.wait(6)
        self.crash(CUDA)
        self.wait(3)
        self.silent = ""
        self.exchange()
        self.assertEqual((self.asked, self.job.state.has_ended), (["a", "b"], True))

    def test_exit_code_after_a_hang_is_not_fatal_if_a_fault_has_replaced_the_hang(self):
        settings = rounds(2, restarts=1, spare_ranks=1, fatal_exit_codes=frozenset([42]))
        self.form(replace(settings, hangs=HangSettings(stall_secs=5, timeout_secs=15)))
        self.wait(3, has_progress=True)
        self.silent, self.changes["b"] = "ab", (DOWN,)
        for _ in range(30):
            if not self.job.round.is_examined:
                self.wait(1)
        self.silent = ""
        self.exchange(is_ready=False)
        self.assertIs(self.job.state.ended_rounds[0].reason.kind, FailureKind.HOST_FAULT)
        peer = self.peers["a"]
        peer.send(peer.talk.encode_exit(peer.talk.ranks[0], 42))
        self.harness.turn()
        self.assertIsNone(self.job.failure)

    def test_hang_is_replaced_and_the_fault_counted_once(self):
        for restarts in (0, 1):
            self.form_with(restarts, stall_secs=5, timeout_secs=15)
            self.changes["b"] = (DOWN,)
            self.wait(22)
            cause = self.job.state.failure or self.job.state.ended_rounds[0].reason
            self.assertEqual((cause.headline, self.count_faults()), ("interface data0 on b went down", {"link": 1}))


class GpuWarningTests(ExaminerTestCase):
    def start(self, hosts, warned):
        self.form(rounds(2, quorum=2, spare_ranks=2), hosts, hold_secs=1)
        for host in warned:
            self.send(host, GpuWarning("GPU 0 needs a reset"))
        self.harness.clock.advance(1)
        self.exchange()

    def test_healthy_spare_is_preferred(self):
        self.start("abst", "sa")
        self.assertEqual((sorted(self.world), list(self.job.window.quarantine)), (["b", "t"], ["a", "s"]))

    def test_host_returns_if_its_replacement_is_lost(self):
        self.start("abs", "a")
        self.peers.pop("s").hang_up()
        self.harness.turn()
        self.exchange()
        self.assertEqual((sorted(self.world), self.job.window.quarantine), (["a", "b"], {}))

    def test_host_returns_if_its_replacement_is_preempted(self):
        self.start("abs", "a")
        self.send("s", Departing("SIGTERM"))
        self.exchange()
        self.peers.pop("s").hang_up()
        self.exchange()
        self.assertEqual((sorted(self.world), self.job.window.quarantine), (["a", "b"], {}))

    def test_host_trains_if_there_is_no_spare(self):
        self.start("ab", "a")
        self.assertEqual((self.world, self.job.window.quarantine), ("ab", {}))

    def test_warned_spare_replaces_nobody(self):
        self.start("abs", "a")
        self.job.include("a", "10.0.0.1")
        self.send("a", GpuWarning("GPU 0 needs a reset"))
        self.crash(BUG, "b")
        self.assertEqual((sorted(self.world), self.job.window.quarantine), (["b", "s"], {}))

    def test_host_that_joins_again_has_no_warning(self):
        self.form(rounds(2, spare_ranks=1), "ab")
        self.job.state.gpu_warnings["s"] = "a late reply of its predecessor"
        self.harness.dial().join(host="s", devices=1)
        self.assertEqual(self.job.state.gpu_warnings, {})

    def test_warning_does_not_end_a_round(self):
        self.form(rounds(2, spare_ranks=1))
        self.send("a", GpuWarning("GPU 0 needs a reset"))
        self.wait(5, has_progress=True)
        self.assertEqual((self.world, self.job.round.world.round, self.job.window.quarantine), ("ab", 0, {}))
