"""How long a run waits for an unreachable host, and what it does meanwhile."""

from dataclasses import replace

from flodl_tw.controller.host_examiner import REPLY_SECS
from flodl_tw.core.diagnosis.failure import FailureKind
from flodl_tw.core.formatting import format_duration
from flodl_tw.core.membership.window_policy import Phase
from flodl_tw.core.outage import TcpStatus
from flodl_tw.core.run.settings import AfterRun
from flodl_tw.core.wire.extensions import RoundEnded
from flodl_tw.core.wire.messages import WorldFormed
from flodl_tw.core.wire.negotiation import NO_OPTIONS
from tests.support.restarts import rounds
from tests.unit.controller.outage_cluster import (
    AGENT,
    BACKOFF_SECS,
    EARLY_SECS,
    LOST_PEER,
    OUTAGE_SECS,
    STOP_GRACE,
    Job,
    OutageTestCase,
)

DETECTION_SECS = 10
"""The controller has noticed an outage after this long."""
PAUSE_SECS = 20
READY_SECS = 30
CLEAR_AGENT = replace(AGENT, has_no_earlier_ranks=True)


class SurvivalTests(OutageTestCase):
    def test_job_survives_an_outage_if_nothing_can_replace_the_host(self):
        for restarts, secs in ((0, 16), (0, 45), (0, OUTAGE_SECS), (3, 45)):
            with self.subTest(restarts=restarts, secs=secs):
                job = self.start(restarts=restarts).cut("b").wait(secs).restore("b")
                job.measure(lambda job=job: not job.run.window.unreachable)
                self.assert_undisturbed(job.wait(35))

    def test_default_job_survives_five_minutes(self):
        job = Job(self.kernel, rounds(2, restarts=0, quorum=2), "ab", has_probe=False)
        job.cut("b").wait(300).restore("b").wait(30)
        self.assert_undisturbed(job)
        self.line("b is responding again")

    def test_outage_of_17_seconds_costs_no_restart_although_a_spare_waits(self):
        job = self.start(spares="s", restarts=1).cut("b").wait(17)
        self.assert_undisturbed(job.restore("b").block().wait(30))

    def test_outage_of_17_seconds_costs_no_restart_if_a_message_was_in_flight(self):
        job = self.start(spares="s", restarts=1).cut("b").wait(1)
        job["b"].controller_end.send()
        self.assert_undisturbed(job.wait(16).restore("b").block().wait(30))

    def test_outage_of_17_seconds_costs_no_restart_if_the_assignment_was_in_flight(self):
        job = Job(self.kernel, rounds(2, restarts=1, quorum=2, spare_ranks=1, outage_secs=OUTAGE_SECS), "b")
        job.wait(4).cut("b")
        for host in "as":
            job.join(host)
        self.assert_undisturbed(job.block().wait(17).restore("b").block().wait(30))

    def test_spares_take_the_places_of_unreachable_hosts_after_a_hang(self):
        job = self.start("abc", "st", restarts=1, own="a", policy={"outage_secs": 300}, hangs=(12,)).cut("bc")
        self.assertLess(job.measure(lambda: job.world == "ast"), 60)

    def test_outages_do_not_add_up(self):
        job = self.start()
        for _ in range(2):
            job.cut("b").wait(45).restore("b").wait(10)
        self.assert_undisturbed(job)

    def test_job_finishes_after_an_outage(self):
        job = self.start().cut("b", is_control_only=True).wait(DETECTION_SECS)
        for host in "ab":
            job[host].finish()
        self.assertFalse(job.wait(30).run.state.has_ended)
        job.restore("b").wait(15)
        self.assertEqual((job.run.phase, job.run.is_over), (Phase.DONE, True))


class TableTests(OutageTestCase):
    def test_spare_is_not_used_while_collectives_continue(self):
        job = self.start(spares="s", restarts=1).cut("b", is_control_only=True)
        self.assert_late(job.measure_loss("b"))

    def test_early_limit_counts_from_the_last_collective(self):
        job = self.start(spares="s", restarts=1).cut("b", is_control_only=True).wait(30).cut("b")
        self.assert_early(job.measure_loss("b"))

    def test_controller_that_reaches_no_member_waits_although_spares_could_train(self):
        self.assert_late(self.start(spares="st", restarts=1).cut("ab").measure_loss("b"))

    def test_controller_that_reaches_only_its_own_host_of_three_waits(self):
        self.assert_late(self.start("abc", restarts=1, quorum=1, own="a").cut("bc").measure_loss("b"))

    def test_host_that_has_left_is_no_sign_that_the_controller_is_cut_off(self):
        job = self.start("abc", restarts=1, quorum=1, own="a").cut("b").wait(DETECTION_SECS)
        job["c"].dial.hang_up()
        self.assert_early(DETECTION_SECS + job.measure_loss("b"))

    def test_host_that_dials_loopback_is_the_controllers_own(self):
        job = Job(self.kernel, rounds(3, restarts=1, outage_secs=OUTAGE_SECS), "bc")
        job.join("a", AGENT, "127.0.0.1")
        self.assert_late(job.wait(10).cut("bc").measure_loss("b"))

    def test_controller_that_reaches_another_machine_is_not_cut_off(self):
        self.assert_early(self.start("abc", restarts=1, quorum=1).cut("bc").measure_loss("b"))

    def test_controller_that_reaches_its_own_host_of_two_is_not_cut_off(self):
        self.assert_early(self.start(restarts=1, quorum=1, own="a").cut("b").measure_loss("b"))

    def test_hosts_that_return_one_by_one_after_the_controllers_outage_are_all_kept(self):
        job = self.start(spares="s", restarts=1).cut("abs").wait(1)
        # The controller's retransmission to b follows 51 s later, and a has been back for 26 s by then.
        job["b"].controller_end.send()
        job.wait(23).restore("as").wait(2).restore("b").block().wait(40)
        self.assert_undisturbed(job)

    def test_dead_host_is_replaced_once_the_controllers_outage_has_ended(self):
        job = self.start(spares="s", restarts=1).cut("abs").wait(20).restore("as").cut("b")
        job.measure(lambda: job.run.ledger.member("a") not in job.run.window.unreachable)
        self.assert_between(job.measure_loss("b"), EARLY_SECS - 1, EARLY_SECS + 1)

    def test_world_of_one_host_moves_to_a_spare(self):
        job = self.start("a", "s", restarts=1).cut("a")
        self.assert_early(job.measure_loss("a"))
        self.assertEqual(job.wait(1).world, "s")

    def test_world_of_one_host_waits_without_a_spare(self):
        self.assert_late(self.start("a", restarts=1).cut("a").measure_loss("a"))

    def test_spare_replaces_the_host_early(self):
        job = self.start(spares="s", restarts=1).cut("b")
        self.assert_early(job.measure_loss("b"))
        self.assertEqual(job.wait(1).world, "as")

    def test_spare_replaces_a_host_whose_ranks_report_no_collectives(self):
        self.assert_early(self.start(spares="s", restarts=1, has_probe=False).cut("b").measure_loss("b"))

    def test_smaller_world_forms_early(self):
        job = self.start("abc", restarts=1, quorum=2, policy={"rejoin_secs": 1}).cut("c")
        self.assert_early(job.measure_loss("c"))
        self.assertEqual(job.wait(2).world, "ab")

    def test_too_few_spares_do_not_shorten_the_wait(self):
        self.assert_late(self.start("abc", "s", restarts=1).cut("bc").measure_loss("b"))

    def test_spare_is_useless_once_no_restart_is_left(self):
        job = self.start(spares="s", restarts=1)
        job["a"].fail()
        self.assertEqual((job.wait(10).world, job.run.rounds.restarts_left), ("ab", 0))
        self.assert_late(job.cut("b").measure_loss("b"))

    def test_spare_is_useless_once_too_many_hosts_have_finished(self):
        job = self.start("abc", "s", restarts=1)
        job["a"].finish()
        self.assert_late(job.wait(5).cut("b").measure_loss("b"))

    def test_spare_is_useless_if_a_host_cannot_restart(self):
        job = Job(self.kernel, rounds(2, restarts=1, quorum=2, spare_ranks=1, outage_secs=OUTAGE_SECS), "b")
        job.has_probe = False
        job.join("a", NO_OPTIONS)
        job.join("s")
        self.assert_late(job.wait(15).cut("b").measure_loss("b"))

    def test_quarantined_suspect_is_a_spare_of_last_resort(self):
        job = self.start(spares="s", restarts=5)
        for _ in range(2):
            job["a"].fail()
            job.wait(15)
        self.assertEqual((job.world, list(job.run.window.quarantine)), ("bs", ["a"]))
        self.assert_early(job.cut("b").measure_loss("b"))

    def test_unreachable_suspect_is_not(self):
        job = self.start(spares="s", restarts=5)
        for _ in range(2):
            job["a"].fail()
            job.wait(15)
        self.assert_late(job.cut("ab").measure_loss("b"))

    def test_failed_round_without_a_restart_ends_early(self):
        job = self.start().cut("b")
        job["a"].fail(LOST_PEER)
        self.assert_early(job.measure(lambda: job.run.failure))
        self.assertEqual(job.cause.host, "b")

    def test_failed_round_waits_for_the_host_that_its_restart_needs(self):
        job = self.start(restarts=1).cut("b")
        job["a"].fail(LOST_PEER)
        self.assert_late(job.measure_loss("b"))

    def test_failed_round_does_not_outwait_an_agent_behind_a_proxy(self):
        job = self.start(restarts=1, impatient="a").cut("b")
        job["a"].fail(LOST_PEER)
        self.assert_early(job.measure_loss("b"))

    def test_agent_behind_a_proxy_does_not_shorten_the_wait_of_a_healthy_round(self):
        self.assert_late(self.start(restarts=1, impatient="a").cut("b").measure_loss("b"))

    def test_dead_host_ends_a_default_job_after_the_timeout(self):
        job = self.start().cut("b")
        secs = job.measure(lambda: job.run.failure)
        self.assert_late(secs)
        self.assertEqual((job.cause.kind, job.cause.host, job.cause.is_certain), (FailureKind.HOST_LOST, "b", False))
        self.assertRegex(job.run.failure, f"^host 'b' .*was unreachable for {format_duration(round(secs))}$")


class UnreachableSpareTests(OutageTestCase):
    def start_with_unreachable_spare(self, spares="s", **options):
        job = self.start(spares=spares, restarts=1, **options)
        return job.cut("s", is_control_only=True).wait(DETECTION_SECS)

    def test_spare_is_not_available(self):
        self.assert_late(self.start_with_unreachable_spare().cut("b").measure_loss("b"))

    def test_spare_is_kept_for_the_timeout_and_its_loss_ends_no_round(self):
        job = self.start_with_unreachable_spare("st")
        self.assert_late(DETECTION_SECS + job.measure_loss("s"))
        self.assert_undisturbed(job.wait(5))
        self.assertIsNone(job.run.outages.describe_remaining_ranks())
        job["a"].fail()
        self.assertEqual((job.wait(1).world, job.run.state.round_number), ("ab", 1))

    def test_spare_is_available_again_after_its_outage(self):
        job = self.start_with_unreachable_spare().wait(30).restore("s").wait(20).cut("b")
        self.assert_early(job.measure_loss("b"))
        self.assertEqual(job.wait(1).world, "as")

    def test_restart_does_not_wait_for_the_spare(self):
        job = self.start_with_unreachable_spare()
        job["a"].fail()
        self.assertEqual((job.wait(1).world, job.run.state.round_number), ("ab", 1))

    def test_reachable_spare_is_promoted_instead(self):
        job = self.start_with_unreachable_spare("st")
        job["b"].dial.hang_up()
        self.assertEqual(job.wait(1).world, "at")

    def test_spare_that_is_cut_off_during_its_check_gives_way_to_another(self):
        job = self.start(spares="st", restarts=1).cut("s", is_control_only=True)
        job["b"].dial.hang_up()
        self.assertLessEqual(job.wait(1).measure(lambda: job.world), DETECTION_SECS)
        self.assertEqual(job.world, "at")

    def test_suspect_stays_in_the_world_if_the_spare_for_it_is_cut_off_during_its_check(self):
        job = self.start(spares="s", restarts=5, quorum=1)
        job["a"].fail()
        job.wait(15).cut("s", is_control_only=True)["a"].fail()
        self.assertEqual(list(job.wait(1).run.window.quarantine), ["a"])
        self.assertLessEqual(job.measure(lambda: job.world), DETECTION_SECS)
        self.assertEqual((job.world, job.run.window.quarantine), ("ab", {}))

    def test_exit_does_not_wait_for_the_spare(self):
        job = self.start_with_unreachable_spare()
        for host in "ab":
            job[host].finish()
        self.assertEqual((job.wait(3).run.phase, job.run.is_over), (Phase.DONE, True))

    def test_reset_of_the_spare_does_not_concern_the_round(self):
        job = self.start_with_unreachable_spare()
        job["s"].dial.reset()
        self.assert_undisturbed(job.wait(1))
        self.assertEqual((job.run.window.unreachable, job.run.round.outages.list_recent()), ({}, []))

    def test_world_does_not_grow_to_include_the_spare(self):
        policy = {"max_ranks": 3, "grow_secs": 30}
        self.assert_undisturbed(self.start_with_unreachable_spare(policy=policy).wait(30))


class BetweenRoundsTests(OutageTestCase):
    def fail_during_outage(self, **options):
        """Return a job whose round has just ended with a crash on host a, 10 s after b was cut off."""
        job = self.start(**{"restarts": 1, **options}).cut("b").wait(DETECTION_SECS)
        job["a"].fail()
        self.assertEqual(job.wait(1).world, "")
        return job

    def test_restart_waits_for_the_host_beyond_its_time_to_get_ready(self):
        job = self.fail_during_outage(policy={"ready_secs": 5}).wait(35)
        self.assertEqual((job.world, job["b"].list_received(RoundEnded)), ("", []))
        self.assertEqual((job.restore("b").wait(10).world, job.run.state.restarts), ("ab", 1))

    def test_returning_host_has_its_whole_grace_period(self):
        job = self.fail_during_outage(policy={"ready_secs": 5})
        job["b"].is_slow = True
        job.wait(35).restore("b").measure(lambda: job["b"].list_received(RoundEnded))
        self.assert_between(job.measure_loss("b"), STOP_GRACE + 4, STOP_GRACE + 6)
        self.line("not ready for the next round in time")

    def test_restart_gives_up_after_the_timeout(self):
        self.assert_late(DETECTION_SECS + 1 + self.fail_during_outage().measure_loss("b"))

    def test_restart_uses_a_spare_early(self):
        job = self.fail_during_outage(spares="s")
        self.assert_early(DETECTION_SECS + 1 + job.measure_loss("b"))
        self.assertEqual(job.wait(1).world, "as")

    def test_no_world_forms_with_a_host_that_was_cut_off_after_it_was_ready(self):
        job = self.start(restarts=1)
        job["a"].is_slow = True
        job["a"].fail()
        job.wait(1).cut("b").wait(DETECTION_SECS)
        job["a"].report_ready()
        self.assertEqual(job.wait(30).world, "")
        self.assertEqual(job.restore("b").wait(20).world, "ab")
        self.assertEqual(len(job["b"].list_received(WorldFormed)), 2)

    def test_job_that_no_other_host_can_join_waits_for_one_that_was_ready(self):
        settings = replace(rounds(2, restarts=1, quorum=2, outage_secs=OUTAGE_SECS), expected_hosts=2)
        job = Job(self.kernel, settings, "ab")
        job["a"].is_slow = True
        job["a"].fail()
        job.wait(1).cut("b").wait(DETECTION_SECS)
        job["a"].report_ready()
        self.assertEqual(job.wait(35).restore("b").wait(15).world, "ab")
        self.assertIsNone(job.run.failure)

    def test_host_that_is_lost_between_rounds_explains_the_lost_peer(self):
        job = self.start(spares="s", restarts=1)
        job["b"].is_slow = True
        job["a"].fail(LOST_PEER)
        job.wait(1).cut("b").measure_loss("b")
        self.assertRegex(str(job.cause), "^host 'b' stopped responding, and was unreachable for 2")

    def test_growth_waits_for_the_outage_of_a_member(self):
        job = self.start(spares="s", restarts=1, policy={"max_ranks": 3, "grow_secs": 30})
        self.assert_undisturbed(job.cut("b", is_control_only=True).wait(45))
        self.assertEqual(job.restore("b").wait(10).world, "abs")

    def test_operators_restart_during_an_outage_uses_no_restart(self):
        job = self.start(restarts=1, spares="s").cut("b", is_control_only=True).wait(DETECTION_SECS)
        job.run.restart("new code", "127.0.0.1")
        job.measure_loss("b")
        self.assertEqual((job.wait(1).world, job.run.state.restarts), ("as", 0))


class BackoffTests(OutageTestCase):
    """After an outage, a host's frames can arrive long before a message to it is sent again."""

    def start_with_lost_message(self, name, **options):
        """Return a job in which the host is responding again, but receives nothing for another 90 s."""
        job = self.start(restarts=1, has_probe=False, policy={"outage_secs": 300}, **options)
        job.cut(name, is_control_only=True)[name].controller_end.send()
        job.wait(104).restore(name).wait(10)
        self.assertEqual(job.run.window.unreachable, {})
        self.assertTrue(job[name].controller_end.has_unacknowledged_data)
        return job

    def test_next_world_waits_until_the_host_has_learned_that_the_round_ended(self):
        job = self.start_with_lost_message("b")
        job["a"].fail()
        job.wait(1).measure(lambda: job.world or not job["b"].is_connected)
        self.assertEqual((job.world, job.run.state.round_number), ("ab", 1))

    def test_round_that_ends_as_the_outage_begins_keeps_the_host(self):
        job = self.start(restarts=1, has_probe=False, policy={"outage_secs": 300}).cut("b")
        job["a"].fail()
        job.wait(104).restore("b").measure(lambda: job.world or not job["b"].is_connected)
        self.assertEqual((job.world, job.run.state.round_number), ("ab", 1))

    def test_spare_has_time_to_receive_the_request_for_its_check(self):
        job = self.start_with_lost_message("s", spares="s")
        job["b"].dial.hang_up()
        job.wait(1).measure(lambda: job.world or not job["s"].is_connected)
        self.assertEqual(job.world, "as")

    def test_host_that_never_gets_ready_is_still_disconnected(self):
        job = self.start_with_lost_message("b")
        job["b"].is_slow = True
        job["a"].fail()
        job.measure(lambda: job["b"].list_received(RoundEnded))
        self.assert_between(job.measure_loss("b"), STOP_GRACE + READY_SECS - 1, STOP_GRACE + READY_SECS + 1)
        self.line("not ready for the next round in time")

    def test_usual_limit_applies_as_soon_as_the_message_has_arrived(self):
        job = self.start(restarts=1, has_probe=False).cut("b")
        job["b"].controller_end.send()
        job.wait(15).restore("b").wait(15)["b"].is_slow = True
        job["a"].fail()
        self.assertLessEqual(job.measure_loss("b"), STOP_GRACE + READY_SECS + 1)

    def test_replacement_is_told_to_retry_until_the_host_is_overdue(self):
        job = self.start_with_lost_message("b")
        job["b"].is_slow = True
        job["a"].fail()
        retry_secs = job.wait(1).join("b", address="10.0.1.1").announced.retry_secs
        self.assertGreater(retry_secs, job.measure_loss("b"))

    def test_new_host_is_told_to_wait_for_the_whole_delay(self):
        settings = rounds(3, restarts=1, quorum=3, outage_secs=300)
        window = replace(settings.window, window_secs=60, cap_secs=60)
        for secs in (104, 114):
            with self.subTest(has_returned=secs > 104):
                job = Job(self.kernel, replace(settings, window=window), "abc", has_probe=False).cut("b")
                job["b"].controller_end.send()
                job.wait(100)["c"].dial.hang_up()
                job.wait(4).restore("b").wait(secs - 104)
                wait_secs = job.join("d").received[0].formation_wait_secs
                self.assertGreater(wait_secs, job.measure(lambda job=job: job.world == "abd"))

    def test_backlog_ends_once_the_data_is_acknowledged_although_the_backoff_remains(self):
        job = self.start_with_lost_message("b")
        job["b"].controller_end.read_status = lambda: TcpStatus(is_unanswered=False, is_backing_off=True)
        self.assertEqual(job.wait(1).run.window.backlogged, set())

    def test_backlog_ends_with_the_connection(self):
        job = self.start_with_lost_message("b")
        self.assertEqual([member.host for member in job.run.window.backlogged], ["b"])
        job["b"].dial.reset()
        self.assertEqual(job.run.window.backlogged, set())


class FenceTests(OutageTestCase):
    def test_next_world_waits_for_ranks_that_were_still_completing_collectives(self):
        job = self.start(spares="s", restarts=1).cut("b", is_control_only=True)
        job.measure_loss("b")
        # The agent may give up just before it would pause the ranks, which then have their grace period.
        self.assert_between(job.measure(lambda: job.world == "as"), PAUSE_SECS + STOP_GRACE + 5, 60)

    def test_operators_restart_waits_until_ranks_that_never_pause_have_stopped(self):
        job = self.start(quorum=1).cut("b").wait(DETECTION_SECS)
        job.run.restart("new code", "127.0.0.1")
        self.assert_late(DETECTION_SECS + (lost_secs := job.wait(0.5).measure_loss("b")))
        secs = DETECTION_SECS + lost_secs + job.measure(lambda: job.world == "a")
        latest_exit = OUTAGE_SECS + BACKOFF_SECS + STOP_GRACE
        self.assert_between(secs, latest_exit, latest_exit + 15)

    def test_next_world_waits_for_cut_off_hosts_that_may_be_training_together(self):
        job = self.start(spares="st", restarts=1).cut("ab", is_control_only=True)
        latest_exit = OUTAGE_SECS + BACKOFF_SECS + STOP_GRACE
        self.assert_between(job.measure(lambda: job.world == "st"), latest_exit, latest_exit + 15)

    def test_reset_during_an_outage_has_the_fence_of_any_reset(self):
        job = self.start(spares="s", restarts=1).cut("b").wait(DETECTION_SECS)
        job["b"].dial.reset()
        self.assertEqual(job.wait(0.5).measure(lambda: job.world == "as"), STOP_GRACE + 5 - 0.5)
        self.assertNotIn("unreachable", str(job.cause))

    def test_next_world_waits_after_a_reset_that_looks_like_a_timeout(self):
        job = self.start(spares="s", restarts=1, has_probe=False).cut("b").wait(17)
        job["b"].dial.vanish()
        self.assertGreaterEqual(job.measure(lambda: job.world == "as"), STOP_GRACE + 5)

    def test_hosts_that_have_rebooted_form_a_world_as_soon_as_they_join(self):
        for names in ("b", "ab"):
            with self.subTest(names=names):
                job = self.start(restarts=1).cut(names).wait(17)
                for name in names:
                    job[name].dial.vanish()
                job.wait(1)
                for name in names:
                    job.join(name)
                self.assertEqual((job.wait(5).world, job.run.state.round_number), ("ab", 1))

    def test_job_that_needs_the_same_machines_outwaits_ranks_that_its_new_agent_cannot_rule_out(self):
        for options, address in ((AGENT, None), (CLEAR_AGENT, "10.0.1.1")):
            with self.subTest(address=address):
                job = self.start(restarts=1, policy={"needs_same_hosts": True}).cut("b")
                self.assert_late(lost_secs := job.measure_loss("b"))
                job.wait(1).join("b", options, address)
                formed_secs = lost_secs + job.measure(lambda job=job: job.world == "ab")
                latest_exit = OUTAGE_SECS + BACKOFF_SECS + STOP_GRACE
                self.assert_between(formed_secs, latest_exit, latest_exit + 15)

    def test_job_that_needs_the_same_machines_restarts_as_soon_as_they_return_without_ranks(self):
        for names in ("b", "ab"):
            with self.subTest(names=names):
                job = self.start(restarts=1, policy={"needs_same_hosts": True}).cut(names)
                job.measure_loss("b")
                job.wait(5)
                for name in names:
                    job.join(name, CLEAR_AGENT)
                self.assertEqual((job.wait(5).world, job.run.state.round_number), ("ab", 1))

    def test_new_agent_cannot_rule_out_ranks_that_had_another_address_for_the_controller(self):
        job = self.start(restarts=1, policy={"needs_same_hosts": True}).cut("b")
        job.measure_loss("b")
        job.wait(1).join("b", CLEAR_AGENT, dialed="10.0.9.100")
        self.assertGreater(job.measure(lambda: job.world == "ab"), STOP_GRACE)

    def test_job_that_needs_the_same_machines_takes_a_reset_for_a_reboot_only_if_no_ranks_remain(self):
        for options, least, most in ((CLEAR_AGENT, 0, 2), (AGENT, STOP_GRACE, STOP_GRACE + 5)):
            with self.subTest(least=least):
                job = self.start(restarts=1, policy={"needs_same_hosts": True}).cut("b").wait(17)
                job["b"].dial.vanish()
                job.wait(1).join("b", options)
                self.assert_between(job.measure(lambda job=job: job.world == "ab"), least, most)

    def lose_needed_host(self):
        """Return a job with a join timeout of 20 s that has just given up on host b."""
        settings = rounds(2, restarts=1, quorum=2, outage_secs=OUTAGE_SECS, rejoin_secs=20, needs_same_hosts=True)
        window = replace(settings.window, window_secs=20, cap_secs=20)
        job = Job(self.kernel, replace(settings, window=window), "ab").cut("b")
        job.measure_loss("b")
        return job

    def test_job_that_needs_a_machine_that_stays_away_ends_at_its_join_timeout(self):
        job = self.lose_needed_host()
        self.assert_between(job.measure(lambda: job.run.state.has_ended), 15, 25)
        self.assertEqual(job.run.state.failure.kind, FailureKind.JOIN_WINDOW)

    def test_join_timeout_does_not_end_a_job_whose_new_agent_waits_for_the_earlier_ranks(self):
        job = self.lose_needed_host().wait(10)
        job.run.outages.expect_return("b")
        job.wait(STOP_GRACE).join("b", CLEAR_AGENT)
        self.assertEqual((job.wait(2).world, job.run.state.round_number), ("ab", 1))

    def test_login_to_a_host_that_was_not_lost_does_not_extend_the_join_timeout(self):
        job = self.lose_needed_host()
        job.run.outages.expect_return("a")
        self.assert_between(job.measure(lambda: job.run.state.has_ended), 15, 25)

    def test_job_ends_if_the_new_agent_has_not_joined_once_the_earlier_ranks_must_be_gone(self):
        job = self.lose_needed_host()
        job.run.outages.expect_return("b")
        self.assert_between(job.measure(lambda: job.run.state.has_ended), STOP_GRACE, BACKOFF_SECS + STOP_GRACE + 15)

    def test_invitation_does_not_shorten_the_wait_after_a_reset(self):
        job = self.start(spares="s", restarts=1).cut("b").wait(17)
        job.join("b", address="10.0.1.1")
        job["b"].dial.vanish()
        self.assertGreaterEqual(job.measure(lambda: job.world == "as"), STOP_GRACE + 5)

    def test_start_request_does_not_shorten_the_wait_after_a_reset(self):
        job = self.start(spares="s", restarts=1).cut("b", is_control_only=True).wait(DETECTION_SECS)
        job["b"].dial.vanish()
        job.wait(3).run.window.arm()
        job.join("t")
        self.assertGreaterEqual(3 + job.measure(lambda: job.world == "as"), STOP_GRACE + 5)

    def test_another_machine_with_the_same_name_does_not_shorten_the_wait_after_a_reset(self):
        job = self.start(restarts=1).cut("b", is_control_only=True).wait(DETECTION_SECS)
        job["b"].dial.vanish()
        job.wait(1).join("b", address="10.0.1.1")
        self.assertGreaterEqual(1 + job.measure(lambda: job.world == "ab"), STOP_GRACE + 5)

    def test_replacement_is_told_to_wait_for_the_fence_after_a_reset(self):
        job = Job(self.kernel, rounds(2, restarts=1, quorum=2, outage_secs=300), "")
        for name in "ab":
            job.join(name, replace(AGENT, stop_grace=900))
        job.wait(10).cut("b").wait(DETECTION_SECS)["b"].dial.vanish()
        self.assertGreaterEqual(job.wait(2).join("n").received[0].formation_wait_secs, 900)

    def test_close_during_an_outage_ends_the_wait_at_once(self):
        job = self.start().cut("b").wait(DETECTION_SECS).restore("b")
        job["b"].dial.hang_up()
        self.assertIn("host 'b' disconnected", job.wait(0.5).run.failure)
        self.assertTrue(job.cause.is_certain)
        self.assertEqual(job.run.round.outages.list_current(), [])


class ReplacementTests(OutageTestCase):
    def retry(self, job, name, options=AGENT, **hello):
        """Return a function that tries to join as a new machine, until that succeeds."""
        attempts = []

        def attempt():
            if not attempts or attempts[-1].is_refused:
                attempts.append(job.join(name, options, "10.0.1.1", **hello))

        return attempt

    def test_new_pod_with_the_hosts_name_is_told_to_retry_for_the_whole_wait(self):
        for restarts in (0, 1):
            with self.subTest(restarts=restarts):
                pod = self.start(restarts=restarts).cut("b").wait(DETECTION_SECS).join("b", address="10.0.1.1")
                self.assertTrue(pod.is_refused)
                self.assertGreaterEqual(pod.announced.retry_secs, OUTAGE_SECS + BACKOFF_SECS)

    def test_new_pod_with_the_hosts_node_rank_is_told_to_retry(self):
        job = Job(self.kernel, rounds(2, restarts=0, quorum=2, spare_ranks=2, outage_secs=OUTAGE_SECS), "")
        for node_rank, name in enumerate("ab"):
            job.join(name, replace(AGENT, node_rank=node_rank))
        job.wait(10).cut("b").wait(DETECTION_SECS)
        retries = [job.join("c", replace(AGENT, node_rank=rank)).announced.retry_secs for rank in (0, 1)]
        self.assertEqual(retries[0], 0)
        self.assertGreaterEqual(retries[1], OUTAGE_SECS + BACKOFF_SECS)

    def test_duplicate_of_a_reachable_host_is_refused_for_good(self):
        pod = self.start().cut("b").wait(DETECTION_SECS).join("a", address="10.0.1.1")
        self.assertEqual((pod.is_refused, pod.announced.retry_secs), (True, 0))

    def test_retry_period_is_short_without_an_outage(self):
        self.assertIn(self.start(restarts=1).join("b", address="10.0.1.1").announced.retry_secs, range(1, 100))

    def test_retrying_host_replaces_the_unreachable_one_early(self):
        for name in "bc":
            with self.subTest(name=name):
                job = self.start(restarts=1).cut("b")
                attempt = self.retry(job, name)
                self.assert_early_after_message(job.measure_loss("b", attempt))
                job.measure(lambda job=job: job.world, attempt)
                self.assertEqual((job.world, job.run.state.round_number), (f"a{name}", 1))

    def test_new_agent_is_no_replacement_if_every_world_needs_the_same_machines(self):
        job = self.start(restarts=1, policy={"needs_same_hosts": True}).cut("b")
        self.assert_late(job.measure_loss("b", self.retry(job, "b")))

    def test_host_that_has_stopped_retrying_is_no_replacement(self):
        job = self.start(restarts=1).cut("b").wait(DETECTION_SECS)
        self.retry(job, "b")()
        self.assert_late(DETECTION_SECS + job.measure_loss("b"))

    def test_duplicate_of_a_reachable_host_is_no_replacement(self):
        job = self.start(restarts=1).cut("b")
        self.assert_late(job.measure_loss("b", self.retry(job, "a")))

    def test_host_with_another_dataset_is_no_replacement(self):
        job = self.start(restarts=1).cut("b")
        self.assert_late(job.measure_loss("b", self.retry(job, "b", dataset_sig=b"\1" * 32)))

    def test_node_of_a_job_with_another_size_is_no_replacement(self):
        job = Job(self.kernel, rounds(restarts=1, outage_secs=OUTAGE_SECS), "")
        for name in "ab":
            job.join(name, replace(AGENT, nnodes=(2, 2)))
        job.wait(10).cut("b")
        self.assert_late(job.measure_loss("b", self.retry(job, "b", replace(AGENT, nnodes=(3, 3)))))

    def test_excluded_host_is_no_replacement(self):
        job = self.start(restarts=1).cut("b")
        job.run.exclude("c", "a bad disk", "127.0.0.1")
        self.assert_late(job.measure_loss("b", self.retry(job, "c")))

    def test_unreachable_spare_gives_up_its_name_early(self):
        job = self.start(spares="s", restarts=1).cut("s", is_control_only=True)
        self.assert_early(job.measure_loss("s", self.retry(job, "s")))
        self.assert_undisturbed(job)


class EndingTests(OutageTestCase):
    WARNING = "may run until"

    def abort(self, job):
        job.run.abort("enough", "127.0.0.1")
        return job.wait(0.5)

    def test_abort_does_not_wait_for_the_outage(self):
        job = self.abort(self.start().cut("b").wait(DETECTION_SECS))
        self.assertTrue(job.run.state.has_ended)
        self.assertLess(job.measure(lambda: job.run.is_over), 5)

    def test_crash_on_a_reachable_host_ends_a_default_job_without_waiting_for_the_outage(self):
        job = self.start().cut("b").wait(DETECTION_SECS)
        job["a"].fail()
        self.assertEqual(job.wait(REPLY_SECS + 0.5).cause.host, "a")

    def test_run_says_until_when_the_missing_ranks_may_run(self):
        job = self.start().cut("b").wait(DETECTION_SECS)
        remaining = job.run.outages.describe_remaining_ranks()
        latest_exit = OUTAGE_SECS + BACKOFF_SECS + STOP_GRACE
        self.assertEqual((remaining.hosts, remaining.host_count, remaining.can_pause), (("b",), 1, False))
        self.assert_between(DETECTION_SECS + remaining.secs, latest_exit, latest_exit + 15)
        self.abort(job).wait(5)
        self.assertIn(self.line(self.WARNING), job["a"].list_summary())

    def test_warning_names_a_host_that_was_given_up_on(self):
        job = self.start().cut("b")
        job.measure(lambda: job.run.failure)
        self.assertRegex(self.line(self.WARNING), r"^the ranks on b may run until 2 min \d+ s after the end$")

    def test_warning_mentions_the_pause_if_the_host_can_be_replaced(self):
        for options in ({"restarts": 1}, {"after_run": AfterRun.REARM}):
            with self.subTest(**options):
                self.clear_log()
                self.abort(self.start("abc", **options).cut("bc").wait(DETECTION_SECS))
                self.line("the ranks on b and 1 other host", self.WARNING, "unless they are paused")

    def test_no_warning_after_an_outage_that_has_ended(self):
        self.abort(self.start().cut("b").wait(20).restore("b").wait(10))
        self.assertNotIn(self.WARNING, "".join(self.lines()))

    def test_no_warning_about_a_spare(self):
        self.abort(self.start(spares="s", restarts=1).cut("s").wait(DETECTION_SECS))
        self.assertNotIn(self.WARNING, "".join(self.lines()))

    def test_no_warning_about_a_host_whose_ranks_have_exited(self):
        job = self.start(restarts=1)
        job["b"].is_slow = True
        job["b"].fail()
        self.abort(job.wait(1).cut("b").wait(DETECTION_SECS))
        self.assertNotIn(self.WARNING, "".join(self.lines()))

    def test_no_warning_once_the_ranks_must_have_stopped(self):
        job = self.start(restarts=1, has_probe=False).cut("b")
        job.measure_loss("b")
        self.assertIsNotNone(job.wait(1).run.outages.describe_remaining_ranks())
        job.wait(BACKOFF_SECS + STOP_GRACE + 10)
        self.assertIsNone(job.run.outages.describe_remaining_ranks())
