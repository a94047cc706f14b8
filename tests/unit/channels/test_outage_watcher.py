"""Telling an unreachable host from a frozen agent, and keeping its connection through the outage."""

from twisted.logger import LogLevel

from flodl_tw.core.outage import TcpStatus, compute_max_wait
from flodl_tw.core.run.settings import AfterRun
from flodl_tw.core.wire.extensions import RoundEnded
from flodl_tw.core.wire.messages import Abort, WorldFormed
from flodl_tw.core.wire.notices import Notice
from flodl_tw.limits import Limits
from flodl_tw.net import sockets
from tests.support.restarts import rounds
from tests.unit.controller.outage_cluster import BACKOFF_SECS, EARLY_SECS, OUTAGE_SECS, Job, OutageTestCase

USUAL_KEEPALIVE = (10, 5)


class ProbeTests(OutageTestCase):
    def count_polls(self):
        polled = []
        read = sockets.read_tcp_status
        self.patch(sockets, "read_tcp_status", lambda transport: polled.append(transport) or read(transport))
        return polled

    def test_only_the_socket_of_a_late_host_is_polled(self):
        polled = self.count_polls()
        job = self.start().wait(20)
        self.assertEqual(polled, [])
        job.cut("b").wait(10)
        self.assertEqual(set(polled), {job["b"].dial.transport})

    def test_late_host_is_probed_every_second_until_it_returns(self):
        polled = self.count_polls()
        job = self.start().cut("b").wait(10)
        self.assertEqual([job[host].controller_end.keepalive for host in "ab"], [USUAL_KEEPALIVE, (1, 1)])
        job.restore("b").wait(5)
        polled.clear()
        self.assertEqual((job.wait(10)["b"].controller_end.keepalive, polled), (USUAL_KEEPALIVE, []))

    def test_kernel_does_not_give_up_before_the_controller(self):
        job = self.start().cut("b").wait(10)
        self.assertGreaterEqual(job["b"].controller_end.timeout_secs, OUTAGE_SECS + BACKOFF_SECS)

    def test_connection_is_reset_when_the_controller_gives_up(self):
        job = self.start(spares="s", restarts=1).cut("b")
        job.measure_loss("b")
        self.assertTrue(job["b"].dial.transport.aborted)
        polled = self.count_polls()
        self.assertEqual((job.wait(10).run.window.unreachable, polled), ({}, []))

    def test_probe_in_flight_or_a_quiet_connection_is_not_an_outage(self):
        for status in (TcpStatus(is_unanswered=True, quiet_secs=1), TcpStatus(quiet_secs=7)):
            with self.subTest(status=status):
                self.patch(sockets, "read_tcp_status", lambda transport, status=status: status)
                job = self.start()
                job["b"].is_frozen = True
                self.assertEqual(job.wait(20).run.window.unreachable, {})

    def test_single_polls_without_a_reply_are_not_an_outage(self):
        statuses = [TcpStatus(is_unanswered=True, quiet_secs=7), TcpStatus()] * 20
        self.patch(sockets, "read_tcp_status", lambda transport: statuses.pop())
        job = self.start()
        job["b"].is_frozen = True
        self.assertEqual(job.wait(20).run.round.outages.list_recent(), [])

    def test_socket_without_a_status_is_left_to_the_heartbeat_timeout(self):
        self.patch(sockets, "read_tcp_status", lambda transport: None)
        job = self.start().cut("b")
        self.assert_between(job.measure(lambda: job.run.failure), 25, 31)

    def test_outage_is_recognized_before_a_kernel_timeout_that_is_scaled_down(self):
        job = self.start(limits=Limits.at(0.2))
        job["b"].controller_end.timeout_secs = 5
        job["b"].controller_end.set_keepalive(2, 1)
        self.assert_undisturbed(job.cut("b").wait(20))

    def test_member_is_watched_before_its_first_heartbeat(self):
        job = Job(self.kernel, rounds(2, restarts=0, quorum=2, outage_secs=OUTAGE_SECS), "a")
        job.join("b")
        self.assert_undisturbed(job.cut("b").wait(45).restore("b").wait(15))

    def test_spare_is_watched_before_its_first_heartbeat(self):
        job = self.start(restarts=1, policy={"spare_ranks": 1})
        job.join("s")
        job.cut("s", is_control_only=True).wait(10)
        self.assertEqual([member.host for member in job.run.window.unreachable], ["s"])

    def test_host_of_a_later_run_is_watched(self):
        job = self.start(after_run=AfterRun.REARM).cut("b").wait(10)
        job.run.abort("enough", "127.0.0.1")
        job.wait(10).restore("")
        job.run = job.harness.controller.run
        for host in "ab":
            job.join(host)
        self.assert_undisturbed(job.wait(10).cut("b").wait(45).restore("b").wait(10))


class JoinWindowTests(OutageTestCase):
    def setUp(self):
        super().setUp()
        self.job = Job(self.kernel, rounds(3, restarts=0, quorum=3, outage_secs=OUTAGE_SECS), "ab").cut("b")

    def test_first_join_window_gives_up_after_25_seconds(self):
        self.assert_early(self.job.measure_loss("b"))
        self.assertIsNone(self.job.wait(1).run.failure)
        self.assertFalse(self.job.join("b").is_refused)

    def test_world_that_forms_during_the_outage_waits_for_the_host(self):
        self.job.wait(8).join("c")
        self.assert_undisturbed(self.job.wait(37).restore("b").wait(30), "abc")
        self.assertEqual(self.job["b"].round, 0)


class FrozenAgentTests(OutageTestCase):
    def test_frozen_agent_is_lost_after_30_seconds_as_before(self):
        job = self.start()
        job["b"].is_frozen = True
        self.assertEqual(job.measure(lambda: job.run.failure), 30)
        self.assertEqual(job.run.failure, "host 'b' stopped responding before rank 1 reported an exit")
        self.assertEqual(self.line("has not responded"), "b has not responded for 9 s; waiting for it")

    def test_frozen_spare_is_disconnected_after_30_seconds(self):
        job = self.start(spares="s", restarts=1)
        job["s"].is_frozen = True
        self.assertEqual(job.measure_loss("s"), 30)

    def test_next_world_waits_for_the_guardian_although_a_probe_is_in_flight(self):
        job = self.start(spares="s", restarts=1)
        read_status = sockets.read_tcp_status
        self.patch(sockets, "read_tcp_status", lambda transport: read_status(transport)._replace(is_unanswered=True))
        job["b"].is_frozen = True
        self.assertEqual((job.wait(35).world, job["b"].is_connected), ("", True))

    def test_agent_that_froze_during_the_outage_is_lost_once_its_frames_are_overdue(self):
        job = self.start().cut("b").wait(40)
        job["b"].freeze()
        # A healthy agent would have given up by then.
        limit = compute_max_wait(job.run.settings.outage_secs) - 40
        self.assert_between(job.restore("b").measure(lambda: job.run.failure), limit - 6, limit + 1)
        self.assertEqual((job.cause.host, job.run.window.unreachable), ("b", {}))

    def test_brief_packet_loss_does_not_make_the_job_wait_minutes_for_a_frozen_agent(self):
        job = self.start(policy={"outage_secs": 300})
        job["b"].is_frozen = True
        job.wait(10).cut("b").wait(4)
        self.assertNotEqual(job.run.window.unreachable, {})
        self.assert_between(14 + job.restore("b").measure(lambda: job.run.failure), 30, 65)

    def test_agent_whose_first_retransmission_after_an_outage_is_lost_too_is_not_frozen(self):
        # The agent retransmits 26.4 s after the cut, and next after 52 s.
        job = self.start(policy={"outage_secs": 300}).cut("b").wait(14).restore("b").wait(12)
        self.assert_undisturbed(job.cut("b").wait(1).restore("b").wait(60))

    def test_agent_behind_a_link_that_fails_at_each_retransmission_is_not_frozen(self):
        job = self.start(policy={"outage_secs": 300})
        for down_secs, up_secs in ((14, 12), (1, 24), (2, 120)):
            job.cut("b", is_control_only=True).wait(down_secs).restore("b").wait(up_secs)
        self.assert_undisturbed(job)


class StandstillTests(OutageTestCase):
    def stand_still(self, job, secs):
        """Let time pass in which the controller does not run, and its packets are lost."""
        job.cut("ab")
        for host in job.hosts.values():
            host.report(0)
        job.harness.clock.rightNow += secs
        self.assertEqual([host.name for host in job.hosts.values() if host.controller_end.has_timed_out], [])
        return job.restore("ab")

    def test_job_continues_after_the_controllers_machine_has_stood_still(self):
        for secs, options in ((35, {}), (55, {}), (55, {"restarts": 1, "quorum": 1})):
            with self.subTest(secs=secs, **options):
                self.assert_undisturbed(self.stand_still(self.start(**options), secs).wait(90))

    def test_job_continues_if_the_controller_stands_still_while_it_probes(self):
        job = self.start()
        for host in "ab":
            job[host].is_frozen = True
        job.wait(8)
        for host in "ab":
            job[host].is_frozen = False
        self.assert_undisturbed(self.stand_still(job, 27).wait(90))

    def test_heartbeats_that_arrived_meanwhile_are_no_outage(self):
        job = self.start()
        job.harness.clock.rightNow += 35
        for host in job.hosts.values():
            host.report(0)
        self.assertEqual(job.wait(5).run.round.outages.list_recent(), [])

    def test_agents_that_were_suspended_too_may_continue_a_little_later(self):
        for delay, has_outage in ((1.5, False), (10, True)):
            with self.subTest(delay=delay):
                job = self.start(has_probe=False)
                job["b"].is_frozen = True
                job.harness.clock.rightNow += 600
                job["a"].report(0)
                job.wait(delay)["b"].is_frozen = False
                job["b"].report(0)
                self.assert_undisturbed(job.wait(40))
                self.assertEqual(bool(job.run.round.outages.list_recent()), has_outage)

    def test_agent_that_stays_frozen_afterward_is_lost(self):
        job = self.stand_still(self.start(), 35)
        job["b"].freeze()
        self.assertLess(35 + job.measure(lambda: job.run.failure), compute_max_wait(OUTAGE_SECS))
        self.assertEqual(job.cause.host, "b")


class HeldMessageTests(OutageTestCase):
    def setUp(self):
        super().setUp()
        self.job = self.start(restarts=1).cut("b").wait(10)
        self.job["a"].fail()
        self.job.wait(5)

    def test_messages_wait_so_that_the_kernel_keeps_probing(self):
        self.assertEqual(self.job["b"].dial.transport.value(), b"")

    def test_messages_arrive_once_and_in_order_after_the_outage(self):
        self.job.restore("b").wait(15)
        messages = self.job["b"].list_received((Notice, RoundEnded, WorldFormed))
        self.assertEqual(list(map(type, messages)), [WorldFormed, Notice, RoundEnded, WorldFormed])

    def test_abort_is_sent_at_once_after_the_held_messages(self):
        self.job.run.abort("enough", "127.0.0.1")
        self.job.harness.turn()
        kinds = list(map(type, self.job["b"].dial.messages()))
        self.assertLess(kinds.index(RoundEnded), kinds.index(Abort))


class AnnouncementTests(OutageTestCase):
    def test_loss_of_contact_and_its_return_are_each_said_once(self):
        job = self.start().cut("b").wait(45).restore("b").wait(20)
        lost = self.line("b has not responded", level=LogLevel.warn)
        self.assertEqual(lost, "b has not responded for 9 s; waiting for it for up to 1 min (--outage-timeout)")
        self.assertEqual(job["a"].list_notices(), [lost, self.line("b is responding again after 52 s")])

    def test_wait_is_stated_for_a_host_that_was_silent_before_it_became_unreachable(self):
        job = self.start()
        job["b"].is_frozen = True
        job.wait(12).cut("b").wait(20)
        self.line("b has not responded", "for up to 1 min (--outage-timeout)")

    def test_hosts_that_are_cut_off_together_are_not_told_later_that_the_other_is_silent(self):
        job = self.start().cut("ab").wait(45).restore("ab").wait(20)
        self.assertEqual([line for host in "ab" for line in job[host].list_notices() if "has not" in line], [])

    def test_job_with_restarts_also_states_the_early_limit(self):
        self.start(restarts=1).cut("b").wait(10)
        self.line("b has not responded", "up to 1 min", f"or {EARLY_SECS} s if the job can restart without it")

    def test_early_limit_is_not_promised_while_the_controller_may_be_cut_off(self):
        self.start(restarts=1).cut("ab").wait(10)
        self.assertNotIn("can restart", self.line("b has not responded", "up to 1 min"))

    def test_nobody_is_said_to_wait_for_a_spare(self):
        self.start(spares="s", restarts=1).cut("s", is_control_only=True).wait(10)
        self.assertNotIn("waiting", self.line("s has not responded"))

    def test_brief_outage_is_not_mentioned(self):
        job = self.start().cut("b").wait(3).restore("b").wait(20)
        self.assertEqual((job["a"].list_notices(), self.lines(LogLevel.warn)), ([], []))
