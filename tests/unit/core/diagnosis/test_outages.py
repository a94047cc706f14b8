"""An outage as evidence about a round's failure. Each verdict is followed by its nearest innocent case."""

from dataclasses import replace
from signal import SIGABRT, SIGSEGV
from types import SimpleNamespace
from unittest import TestCase
from unittest.mock import Mock

from twisted.internet.task import Clock

from flodl_tw.core.diagnosis.failure import FailureKind, RunFailure
from flodl_tw.core.diagnosis.outages import RoundOutages, apply_outage, describe_unreachable, is_delayed_cause
from flodl_tw.core.diagnosis.root_cause import find_culprit
from flodl_tw.core.frames import StackFrame
from flodl_tw.core.wire.rank_errors import LOGGED, RankError
from tests.support.restarts import BUG, TIMEOUT
from tests.unit.controller.outage_cluster import LOST_PEER, OutageTestCase

A, B = Mock(host="a"), Mock(host="b")
NO_CONNECTION = RankError(
    "RuntimeError", "Gloo connectFullMesh failed", StackFrame.parse("c10d.py:1 in init_process_group")
)
BAD_LINK = RankError("DistBackendError", "NCCL error: remote process exited or there was a network error")


def exit_with(error=None, code=1, host="a", detail=""):
    return RunFailure(FailureKind.RANK_EXIT, detail, host, 0, code).with_error(error)


CONSEQUENCES = (*map(exit_with, (LOST_PEER, TIMEOUT, NO_CONNECTION, BAD_LINK)), exit_with(code=-SIGABRT))
OWN_FAILURES = (exit_with(BUG), exit_with(code=3), exit_with(code=-SIGSEGV))


class RoundOutagesTests(TestCase):
    def setUp(self):
        self.clock = Clock()
        self.progress = SimpleNamespace(progressed_at=float("-inf"))
        self.outages = RoundOutages(self.progress, self.clock.seconds)
        self.outages.record_start(B)
        self.clock.advance(1000)

    def list_hosts(self):
        return self.outages.list_current(), self.outages.list_recent()

    def test_outage_lasts_until_the_host_returns_whatever_the_others_report(self):
        self.progress.progressed_at = 1000
        self.assertEqual(self.list_hosts(), ([B], [B]))

    def test_outage_stays_recent_while_no_collective_follows(self):
        self.progress.progressed_at = 0
        self.outages.record_end(B)
        self.clock.advance(1000)
        self.assertEqual(self.list_hosts(), ([], [B]))

    def test_collective_in_the_hosts_backlog_is_no_recovery(self):
        self.outages.record_end(B)
        self.progress.progressed_at = 1001
        self.assertEqual(self.list_hosts(), ([], [B]))

    def test_later_collective_makes_the_outage_old(self):
        self.outages.record_end(B)
        self.progress.progressed_at = 1010
        self.assertEqual(self.list_hosts(), ([], []))

    def test_without_collectives_the_outage_is_old_after_tcps_longest_back_off(self):
        self.outages.record_end(B)
        self.clock.advance(119)
        self.assertEqual(self.list_hosts(), ([], [B]))
        self.clock.advance(2)
        self.assertEqual(self.list_hosts(), ([], []))

    def test_second_outage_of_a_host_counts(self):
        self.outages.record_end(B)
        self.progress.progressed_at = 1010
        self.outages.record_start(B)
        self.assertEqual(self.list_hosts(), ([B], [B]))


class TextTests(TestCase):
    def test_clause_agrees_in_number_and_tense(self):
        for members, is_current, expected in (
            ([A], True, "host 'a' is unreachable"),
            ([A], False, "host 'a' was unreachable"),
            ([A, B], True, "hosts 'a', 'b' are unreachable"),
            ([A, B], False, "hosts 'a', 'b' were unreachable"),
        ):
            self.assertEqual(describe_unreachable(members, is_current=is_current), expected)

    def test_rack_of_hosts_is_abbreviated(self):
        clause = describe_unreachable([Mock(host=f"h{number}") for number in range(64)])
        self.assertEqual(clause, "hosts 'h0', 'h1', 'h2', 'h3' and 60 more were unreachable")


class ApplyOutageTests(TestCase):
    def test_failure_that_an_outage_causes_is_attributed_to_it(self):
        for failure in CONSEQUENCES:
            with self.subTest(failure=str(failure)):
                explained = apply_outage(failure, [B])
                self.assertTrue(explained.headline.startswith("host 'b' was unreachable, and rank 0 on a failed"))
                self.assertEqual((explained.is_outage, explained.is_certain), (True, False))
                self.assertIsNone(find_culprit(explained))

    def test_real_failure_only_gets_a_note(self):
        for failure in OWN_FAILURES:
            with self.subTest(failure=str(failure)):
                noted = apply_outage(failure, [B])
                self.assertEqual((noted.headline, noted.is_outage), (failure.headline, False))
                self.assertEqual(noted.notes, ("host 'b' was unreachable at the time",))

    def test_explanation_of_another_rule_is_kept(self):
        noted = apply_outage(exit_with(LOST_PEER, detail="rank 1 exited early"), [B])
        self.assertEqual((noted.detail, noted.is_outage), ("rank 1 exited early", False))

    def test_failure_without_an_outage_is_unchanged(self):
        failure = exit_with(LOST_PEER)
        self.assertIs(apply_outage(failure, []), failure)

    def test_failure_that_is_not_a_ranks_is_unchanged(self):
        failure = RunFailure(FailureKind.PREEMPTED, "SIGTERM", "a")
        self.assertIs(apply_outage(failure, [B]), failure)

    def test_outage_is_mentioned_once(self):
        for error in (LOST_PEER, BUG):
            with self.subTest(error=error.type):
                once = apply_outage(exit_with(error), [B])
                self.assertIs(apply_outage(once, [B]), once)


class DelayedCauseTests(TestCase):
    def test_own_failure_of_a_cut_off_rank_is_a_cause(self):
        self.assertEqual([is_delayed_cause(failure, [B, A]) for failure in OWN_FAILURES], [True] * 3)

    def test_failure_on_a_reachable_host_was_not_delayed(self):
        self.assertFalse(is_delayed_cause(exit_with(BUG), [B]))

    def test_consequence_of_the_outage_is_no_cause(self):
        self.assertEqual([is_delayed_cause(failure, [A]) for failure in CONSEQUENCES], [False] * 5)

    def test_exception_that_was_only_logged_is_no_cause(self):
        failure = RunFailure(FailureKind.RANK_ERROR, "", "a", 0)
        errors = BUG, replace(BUG, type=f"{LOGGED} ValueError")
        self.assertEqual([is_delayed_cause(failure.with_error(error), [A]) for error in errors], [True, False])

    def test_loss_of_the_host_is_no_cause(self):
        self.assertFalse(is_delayed_cause(RunFailure(FailureKind.HOST_LOST, "disconnected", "a"), [A]))


class CauseTests(OutageTestCase):
    def finish_round(self, job, hosts="b"):
        """End the outage, and return the cause of the round once the next one has formed."""
        job.restore(hosts).measure(lambda: job.run.state.round_number and job.world)
        return job.cause

    def test_rank_that_crashed_during_the_outage_is_named(self):
        for secs in (3, 12):
            with self.subTest(secs=secs):
                job = self.start(restarts=1).cut("b").wait(secs)
                job["b"].fail()
                job["a"].fail(LOST_PEER)
                cause = self.finish_round(job.wait(30))
                self.assertEqual((cause.host, cause.rank, job.world), ("b", 1, "ab"))
                self.assertIn("ValueError: bad batch", str(cause))
                self.assertNotIn("rank 0 on a", "".join(job["a"].list_notices()))

    def test_ranks_that_only_lost_each_other_blame_the_outage(self):
        for secs in (3, 12):
            with self.subTest(secs=secs):
                job = self.start(restarts=1).cut("b").wait(secs)
                for host in "ab":
                    job[host].fail(LOST_PEER)
                self.assertIn("host 'b' was unreachable, and rank", str(self.finish_round(job.wait(30))))

    def test_ranks_that_lose_each_other_after_an_old_outage_do_not_blame_it(self):
        job = self.start(restarts=1).cut("b").wait(20).restore("b").wait(20)
        for host in "ab":
            job[host].fail(LOST_PEER)
        self.assertNotIn("unreachable", str(self.finish_round(job)))

    def test_outage_of_an_earlier_round_is_not_blamed(self):
        job = self.start(restarts=2).cut("b").wait(12)
        job["a"].fail()
        self.finish_round(job.wait(5))
        for host in "ab":
            job[host].fail(LOST_PEER)
        self.assertEqual(job.wait(2).run.state.round_number, 2)
        self.assertNotIn("unreachable", str(job.cause))

    def test_outage_of_a_spare_is_not_blamed(self):
        for returned in ("", "s"):
            with self.subTest(returned=returned):
                job = self.start(spares="s", restarts=1).cut("s").wait(12).restore(returned).block().wait(10)
                for host in "ab":
                    job[host].fail(LOST_PEER)
                self.assertNotIn("unreachable", str(self.finish_round(job, "")))

    def test_failure_that_preceded_the_detection_is_attributed_to_the_outage(self):
        job = self.start(restarts=1).cut("b")
        job["a"].fail(LOST_PEER)
        self.assertFalse(job.wait(1).run.round.first_failure.is_outage)
        self.assertTrue(job.wait(9).run.round.first_failure.is_outage)

    def test_real_exception_on_a_reachable_host_stays_the_cause(self):
        job = self.start(restarts=1).cut("b").wait(12)
        job["a"].fail()
        job.wait(1)["b"].fail(RankError("KeyError", "later", StackFrame.parse("train.py:9 in main")))
        cause = self.finish_round(job.wait(5))
        self.assertEqual((cause.host, cause.raised), ("a", BUG))
        self.assertEqual(str(cause).count("host 'b' was unreachable at the time"), 1)

    def test_real_exception_on_a_third_host_replaces_the_outage(self):
        job = self.start("abc", restarts=1).cut("b").wait(12)
        job["a"].fail(LOST_PEER)
        job.wait(1)["c"].fail()
        cause = self.finish_round(job.wait(5))
        self.assertEqual((cause.host, cause.raised), ("c", BUG))


class QuarantineTests(OutageTestCase):
    def setUp(self):
        super().setUp()
        self.job = self.start(spares="s", restarts=9)

    def crash(self, host):
        """Crash a rank, and wait for the next round."""
        number = self.job.run.state.round_number
        self.job[host].fail()
        self.job.measure(lambda: self.job.run.state.round_number > number and self.job.world)
        self.job.wait(10)

    def crash_during_outage(self, host, cut="b"):
        self.job.cut(cut, is_control_only=True).wait(12).restore(cut)
        self.crash(host)

    def list_quarantined(self):
        return list(self.job.run.window.quarantine)

    def test_loss_in_an_outage_is_not_a_second_failure(self):
        self.crash("b")
        self.job.cut("b").measure_loss("b")
        self.assertEqual((self.job.wait(1).world, self.list_quarantined()), ("as", []))

    def test_failures_of_a_cut_off_host_do_not_count(self):
        for _ in range(2):
            self.crash_during_outage("b")
        self.assertEqual((self.job.cause.host, self.list_quarantined()), ("b", []))

    def test_failure_during_another_hosts_outage_does_not_count(self):
        self.crash("a")
        self.crash_during_outage("a")
        self.assertEqual((self.job.cause.host, self.list_quarantined()), ("a", []))

    def test_failures_after_an_old_outage_count(self):
        for _ in range(2):
            self.job.cut("b", is_control_only=True).wait(12).restore("b").wait(15)
            self.crash("b")
        self.assertEqual((self.job.world, self.list_quarantined()), ("as", ["b"]))
