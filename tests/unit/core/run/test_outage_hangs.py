"""Stalls and hangs during and after an outage. A rank that was cut off or paused is never the suspect."""

from flodl_tw.controller.host_examiner import REPLY_SECS
from flodl_tw.core.diagnosis.failure import FailureKind
from flodl_tw.core.diagnosis.failure_text import format_headline
from flodl_tw.core.wire.extensions import HangDeclared, LocateRanks
from tests.unit.controller.outage_cluster import OutageTestCase


class HangTests(OutageTestCase):
    def hang(self, job, host):
        """Make one host's rank stop short of the collective in which the others wait. Return the failure."""
        job.blocked = {host}
        job.wait(1).block()
        return self.wait_for_hang(job)

    def wait_for_hang(self, job):
        job.measure(lambda: job.run.failure or job.run.state.round_number)
        self.assertIs(job.cause.kind, FailureKind.HANG)
        return job.cause

    def test_hang_timeout_ends_the_round_and_names_the_unreachable_host(self):
        for timeout in (3, 5, 15, 40):
            with self.subTest(timeout=timeout):
                job = self.start("abc", hangs=(timeout,)).cut("b")
                self.assert_between(job.measure(lambda job=job: job.run.failure), timeout, timeout + 6 + REPLY_SECS)
                self.assertEqual((job.cause.kind, job.cause.host, job.cause.rank), (FailureKind.HANG, "b", None))
                self.assertIn("host 'b' is unreachable", job.run.failure)
                self.assertEqual(job["a"].list_received(HangDeclared), [HangDeclared(0, None)])

    def test_summary_names_the_outage_once_and_shows_only_reachable_ranks(self):
        job = self.start("abc", hangs=(15,)).cut("b")
        headline = format_headline(self.wait_for_hang(job))
        self.assertRegex(headline, r"^the job hung: .*\(--hang-timeout\), and host 'b' is unreachable$")
        summary = "\n".join(job.wait(5)["a"].list_summary())
        self.assertEqual(summary.count("unreachable"), 1)
        self.assertIn("ranks 0, 2", summary)
        self.assertNotIn("rank 1", summary)

    def test_hang_names_all_unreachable_hosts(self):
        failure = self.wait_for_hang(self.start("abcd", hangs=(15,)).cut("bd"))
        self.assertIn("hosts 'b', 'd' are unreachable", str(failure))

    def test_rank_that_lags_after_its_outage_is_not_blamed(self):
        job = self.start("abc", hangs=(40,)).cut("b")
        job.blocked = {"b"}
        job.wait(1).cut("b").wait(19).restore("b").block()
        failure = self.wait_for_hang(job)
        self.assertEqual((failure.host, failure.rank), ("b", None))
        self.assertIn("host 'b' was unreachable", str(failure))

    def test_hang_without_a_suspect_names_the_outage_from_which_the_round_never_recovered(self):
        job = self.start("abc", hangs=(40,)).cut("b").wait(20).restore("b").block()
        self.assertIn("host 'b' was unreachable", str(self.wait_for_hang(job)))

    def test_real_hang_on_another_host_is_blamed_despite_a_recent_outage(self):
        job = self.start("abc", hangs=(40,)).cut("b").wait(20).restore("b").block().wait(7)
        self.assertEqual(job.run.window.unreachable, {})
        failure = self.hang(job, "c")
        self.assertEqual((failure.host, failure.rank, failure.is_outage), ("c", 2, False))
        self.assertNotIn("unreachable", str(failure))

    def test_real_hang_on_a_host_is_blamed_after_the_round_has_recovered_from_its_outage(self):
        job = self.start("abc", hangs=(40,)).cut("b").wait(20).restore("b").wait(20)
        failure = self.hang(job, "b")
        self.assertEqual((failure.host, failure.rank), ("b", 1))
        self.assertNotIn("unreachable", str(failure))

    def test_brief_outage_does_not_explain_a_hang_that_began_before_it(self):
        for secs, rank in ((10, 1), (25, None)):
            with self.subTest(secs=secs):
                job = self.start("abc", hangs=(80,))
                job.blocked = {"b"}
                job.wait(1).block().wait(20).cut("b").wait(secs)
                self.assertNotEqual(job.run.window.unreachable, {})
                failure = self.wait_for_hang(job.restore("b").block())
                self.assertEqual((failure.host, failure.rank), ("b", rank))

    def test_earlier_outage_does_not_make_a_brief_one_explain_a_hang(self):
        job = self.start("abc", hangs=(80,)).cut("b").wait(10).restore("b").wait(60)
        job.blocked = {"b"}
        job.wait(1).block().wait(20).cut("b").wait(10)
        failure = self.wait_for_hang(job.restore("b").block())
        self.assertEqual((failure.host, failure.rank), ("b", 1))

    def test_unreachable_spare_does_not_explain_a_hang(self):
        job = self.start("abc", "s", restarts=1, hangs=(15,)).cut("s")
        failure = self.hang(job, "c")
        self.assertEqual((failure.host, failure.rank), ("c", 2))

    def test_frozen_agent_on_a_reachable_machine_is_still_blamed(self):
        job = self.start("abc", hangs=(15,)).block()
        job["b"].is_frozen = True
        failure = self.wait_for_hang(job)
        self.assertEqual((failure.host, failure.rank), ("b", 1))
        self.assertNotIn("unreachable", str(failure))

    def test_outage_of_the_control_network_is_no_hang(self):
        job = self.start(hangs=(15,)).cut("b", is_control_only=True).wait(45).restore("b").wait(10)
        self.assert_undisturbed(job)

    def test_error_of_a_rank_that_the_hang_stopped_does_not_replace_it(self):
        job = self.start(restarts=1, hangs=(15,)).cut("b")
        job["a"].is_slow = True
        hang = self.wait_for_hang(job)
        job["a"].fail()
        self.assertEqual(job.wait(1).cause, hang)

    def test_hang_without_a_suspect_or_an_outage_names_neither(self):
        failure = self.wait_for_hang(self.start(hangs=(15,)).block())
        self.assertEqual((failure.host, failure.is_outage), (None, False))
        self.assertRegex(format_headline(failure), r"\(--hang-timeout\)$")

    def test_crash_that_the_outage_hid_replaces_the_hang(self):
        job = self.start(restarts=1, hangs=(15,)).cut("b")
        job["b"].fail()
        self.wait_for_hang(job)
        job.restore("b").measure(lambda: job.world)
        self.assertEqual((job.cause.host, job.cause.rank), ("b", 1))
        self.assertIn("ValueError: bad batch", str(job.cause))


class StallTests(OutageTestCase):
    def test_stall_names_the_unreachable_host_and_ends_with_the_outage(self):
        job = self.start(hangs=(None, None, 20)).cut("b").wait(30)
        self.line("no progress for", "host 'b' is unreachable")
        self.assertEqual((job.run.hangs.stall.host, job.run.hangs.stall.rank), ("b", None))
        self.assert_undisturbed(job.restore("b").wait(2))
        self.assertIsNone(job.run.hangs.stall)

    def test_early_query_is_not_sent_to_a_host_that_has_stopped_reporting(self):
        # Unacknowledged data would stop the keepalive probes.
        job = self.start().cut("b").wait(6)
        self.assertNotEqual(job["a"].list_received(LocateRanks), [])
        self.assertFalse(job["b"].controller_end.has_unacknowledged_data)

    def test_stall_query_is_sent_to_a_host_that_has_stopped_reporting(self):
        job = self.start(hangs=(None, None, 15)).block()
        job["b"].is_frozen = True
        job.wait(17)
        self.assertIn(LocateRanks, map(type, job["b"].dial.messages()))
