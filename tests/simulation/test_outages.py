"""Network outages. Besides its own assertions, each scenario must satisfy ``rules`` and ``outage_rules``."""

import math
from signal import SIGKILL

from flodl_tw.core.diagnosis.failure import FailureKind
from flodl_tw.core.run import events
from tests.simulation import faults
from tests.simulation.outage_scenario import FOREVER, TIMEOUT, OutageTestCase
from tests.unit.controller.failover.cluster import GRACE

NO_RESTARTS = {"max-restarts": 0}


class TableTests(OutageTestCase):
    """The cases of ``core/run/outage_rule.py``, in its order."""

    def test_host_whose_collectives_continue_is_kept_despite_a_spare(self):
        _, b, _ = self.start(spares=[1])
        self.cut(b, secs=TIMEOUT, has_data=False)
        self.assert_survived()
        self.assertFalse(self.has_paused())

    def test_host_whose_collectives_continue_is_lost_after_the_timeout(self):
        _, b, spare = self.start(spares=[1], on_term="ignores")
        self.cut(b, secs=FOREVER, has_data=False)
        self.assert_lost(TIMEOUT, TIMEOUT + 10)
        self.wait_for(lambda: spare.alive)
        self.assertEqual(b.alive, b.paused)
        self.assert_statuses(0, 1, 0)

    def test_controller_that_reaches_no_member_waits_despite_spares(self):
        a, b, _, _ = self.start(spares=[1, 1])
        self.cut(a, b, secs=TIMEOUT)
        self.assert_survived()

    def test_controller_that_reaches_only_its_own_host_of_three_waits(self):
        a, _, _ = self.start([1, 1, 1], nnodes=(1, 3), has_launcher=True)
        self.cut(a, secs=TIMEOUT)
        self.assert_survived()

    def test_controller_that_reaches_only_its_own_host_of_two_continues_alone(self):
        a, _ = self.start(nnodes=(1, 2), has_launcher=True)
        self.cut(a, secs=TIMEOUT)
        self.assert_lost(24, 27)
        self.assert_statuses(0, 1)

    def test_hosts_that_train_unseen_have_stopped_before_the_next_world(self):
        a, b, spare = self.start(spares=[2], on_term="ignores")
        self.cut(a, b, secs=FOREVER, has_data=False)
        self.assert_lost(TIMEOUT, TIMEOUT + 10)
        self.wait_for(lambda: spare.alive)
        self.assertEqual(a.alive + b.alive, [])
        self.assert_statuses(1, 1, 0)

    def test_only_host_pauses_despite_its_collectives_and_is_replaced_early(self):
        a, spare = self.start([2], spares=[2])
        self.cut(a, secs=35, has_data=False)
        self.assert_time(lambda: a.paused, 19, 21)
        self.assert_time(lambda: spare.alive, 24, 26)
        self.assert_statuses(1, 0)
        self.assertEqual([rank.code for rank in a.ranks], [-SIGKILL] * 2)

    def test_spare_replaces_a_host_early(self):
        _, b, spare = self.start(spares=[1])
        self.cut(b, secs=35)
        self.assert_lost(24, 27)
        self.assertEqual(len(b.paused), 1)
        self.assert_statuses(0, 1, 0)
        self.assertEqual((b.ranks[0].code, len(spare.ranks)), (-SIGKILL, 1))

    def test_elastic_job_shrinks_early(self):
        a, _, c = self.start([1, 1, 1], nnodes=(2, 3))
        self.cut(c, secs=35)
        self.assert_lost(24, 27)
        self.assert_statuses(0, 0, 1)
        self.assertEqual(len(a.ranks), 2)

    def test_early_limit_counts_from_the_last_collective(self):
        _, b, _ = self.start(spares=[1])
        self.cut(b, secs=FOREVER, has_data=False)
        self.run_for(15)
        self.cut(b, secs=FOREVER)
        self.assert_lost(25, 27)
        self.assert_statuses(0, 1, 0)

    def test_failed_job_without_restarts_ends_early(self):
        _, b = self.start(options=NO_RESTARTS, peer_timeout_secs=30)
        self.cut(b, secs=FOREVER)
        self.assert_time(lambda: self.ending, 30, 37)
        self.assertIn("unreachable", self.current.failure)
        self.assert_statuses(1, 1)

    def test_outage_of_17_seconds_costs_no_restart_whenever_it_begins(self):
        for secs, has_data in ((3.1, True), (4.99, False), (5.01, True)):
            _, b, _ = self.start(spares=[1], secs=secs, has_probes=has_data)
            self.cut(b, secs=17, has_data=has_data)
            self.assert_survived()

    def test_outage_of_17_seconds_costs_no_restart_before_the_first_heartbeat(self):
        _, b = self.start(secs=0)
        self.run_until(lambda: self.count("world-forms"))
        # The assignment reaches the host's kernel, but the agent's reply will be lost.
        b.is_frozen = True
        self.run_for(0.01)
        b.is_frozen = False
        self.cut(b, secs=17)
        self.assert_survived()

    def test_outage_of_17_seconds_costs_no_restart_if_the_assignment_is_lost(self):
        a, b, _ = self.start(spares=[1], on_term="ignores")
        faults.crash_rank(self, b)
        # The last heartbeat of the ready host precedes the outage by 4 s, and the world forms 1 s into it.
        self.run_for(GRACE - 1)
        self.cut(b, secs=17)
        self.assert_statuses(0, 0, 0)
        self.assertEqual((len(a.ranks), len(b.ranks)), (2, 2))

    def test_job_without_restarts_survives_and_never_pauses(self):
        _, b = self.start(options=NO_RESTARTS)
        self.cut(b, secs=TIMEOUT)
        self.assert_survived()
        self.assertFalse(self.has_paused())

    def test_paused_ranks_continue_if_nothing_has_replaced_their_host(self):
        _, b = self.start()
        self.cut(b, secs=TIMEOUT)
        self.wait_for(lambda: b.paused)
        self.assert_survived()

    def test_host_survives_if_a_second_outage_drops_its_retransmission(self):
        _, b = self.start(options=NO_RESTARTS)
        self.cut(b, secs=16)
        self.run_for(23)
        self.cut(b, secs=4)
        self.assert_survived()

    def test_both_sides_give_up_after_the_timeout(self):
        _, b = self.start(options=NO_RESTARTS, on_term="saves")
        self.cut(b, secs=FOREVER)
        self.assert_lost(TIMEOUT, TIMEOUT + 10)
        (warning,) = self.list_events(events.RanksMayRemain)
        self.assert_time(lambda: b.outcome, TIMEOUT, self.now - self.cut_at + warning.secs)
        self.assert_statuses(1, 1)
        self.assertEqual(b.ranks[0].code, 0)

    def test_old_agent_and_a_timeout_of_zero_keep_the_old_limit(self):
        for options, fields in (({"outage-timeout": 0}, {}), ({}, {"old_hosts": [1]})):
            _, b = self.start(options=NO_RESTARTS | options, **fields)
            self.cut(b, secs=16)
            self.assert_lost(16, 31)
            self.assert_statuses(1, 1)


class CrashTests(OutageTestCase):
    def crash_during_outage(self, node, secs):
        self.cut(node, secs=secs)
        self.later(3, faults.crash_rank, self, node)

    def test_crash_is_named_after_the_outage_without_restarts(self):
        _, b = self.start(options=NO_RESTARTS)
        self.crash_during_outage(b, 40)
        self.assert_statuses(1, 3)
        self.assertEqual((self.cause.kind, self.cause.host), (FailureKind.RANK_EXIT, "b"))

    def test_crash_costs_one_restart_after_the_outage_without_a_spare(self):
        _, b = self.start(peer_timeout_secs=30)
        self.crash_during_outage(b, 40)
        self.assert_statuses(0, 0)
        self.assertEqual((self.cause.host, self.cause.exit_code, len(self.worlds)), ("b", 3, 2))

    def test_spare_replaces_a_host_whose_crash_is_unknown(self):
        _, b, _ = self.start(spares=[1])
        self.crash_during_outage(b, 40)
        self.assert_lost(24, 27)
        self.assert_statuses(0, 3, 0)

    def test_restart_after_a_peers_crash_waits_for_the_host_without_a_spare(self):
        a, b = self.start()
        self.cut(b, secs=TIMEOUT)
        self.later(3, faults.crash_rank, self, a)
        self.assert_statuses(0, 0)
        self.assertEqual((self.cause.host, len(b.ranks)), ("a", 2))

    def test_restart_after_a_peers_crash_uses_a_spare_once_the_host_has_paused(self):
        a, b, spare = self.start(spares=[1])
        self.cut(b, secs=TIMEOUT)
        self.later(3, faults.crash_rank, self, a)
        self.assert_time(lambda: spare.alive, 24, 27)
        self.assert_statuses(0, 1, 0)
        self.assertEqual(len(self.worlds), 2)

    def test_peers_crash_ends_a_job_without_restarts_at_once(self):
        a, b = self.start(options=NO_RESTARTS)
        self.cut(b, secs=FOREVER)
        self.later(10, faults.crash_rank, self, a)
        self.assert_time(lambda: self.ending, 10, 16)
        self.assert_statuses(3, 1)

    def test_crashes_during_outages_cause_no_quarantine(self):
        _, b, _ = self.start(spares=[1])
        for count in (2, 3):
            self.crash_during_outage(b, 12)
            self.wait_for(lambda count=count: len(self.worlds) == count)
            self.run_for(2)
        self.assert_statuses(0, 0, 0)
        self.assertEqual(self.count("host-quarantined"), 0)


class HangTests(OutageTestCase):
    def assert_outage_is_blamed(self):
        self.assertEqual((self.cause.kind, self.cause.host, self.cause.rank), (FailureKind.HANG, "b", None))
        self.assertIn("unreachable", str(self.cause))

    def test_hang_during_an_outage_names_the_host(self):
        _, b = self.start(options={"hang-timeout": 10})
        self.cut(b, secs=35)
        self.assert_statuses(0, 0)
        self.assert_outage_is_blamed()

    def test_hang_just_after_an_outage_names_the_host(self):
        _, b = self.start(options={"hang-timeout": 30})
        self.cut(b, secs=22)
        # The ranks' own connections miss the retransmission with which the agent returns.
        b.data_cuts += 1
        self.later(55, setattr, b, "data_cuts", 0)
        self.wait_for(lambda: self.count("host-responding"))
        self.assertIsNone(self.cause)
        self.wait_for(lambda: self.cause)
        self.assert_statuses(0, 0)
        self.assert_outage_is_blamed()

    def test_outage_of_the_control_network_is_no_hang(self):
        for cut_count in (1, 2):
            hosts = self.start(options={"hang-timeout": 10})
            self.cut(*hosts[:cut_count], secs=35, has_data=False)
            self.assert_survived()


class ReplacementTests(OutageTestCase):
    def test_replacement_with_the_same_name_or_node_rank_is_admitted_early(self):
        for name, node_rank, fields in (("b", None, {}), ("new", 1, {"nnodes": (2, 2), "has_node_ranks": True})):
            _, b = self.start(**fields)
            self.cut(b, secs=TIMEOUT)
            self.run_for(2)
            new = self.add(name, node_rank=node_rank)
            self.assert_time(lambda new=new: new.alive, 24, 29)
            self.assert_statuses(0, 1, 0)

    def test_replacement_is_refused_once_the_host_has_returned(self):
        _, b = self.start(options=NO_RESTARTS)
        self.cut(b, secs=35)
        self.run_for(12)
        new = self.add("b")
        self.assert_time(lambda: new.outcome, 35, 55)
        self.assertIn("refused", new.outcome.text)
        self.assert_survived(0, 0, new.status)

    def test_rearming_controller_starts_the_next_run_beside_paused_ranks_only(self):
        _, b = self.start(options=NO_RESTARTS | {"after-run": "rearm"})
        self.cut(b, secs=FOREVER)
        self.assert_lost(TIMEOUT, TIMEOUT + 10)
        self.run_for(3)
        self.ending = None
        new = self.add("new", 2)
        self.run_for(1)
        self.assertEqual((len(new.alive), len(b.paused)), (2, 1), self.describe())
        self.work_left = 0.1
        self.wait_for(lambda: b.outcome and new.outcome)
        self.assertEqual((b.ranks[0].code, new.status), (-SIGKILL, 0))
        self.assertEqual((self.violations, self.outages.violations), ([], {}))

    def test_operators_restart_waits_for_ranks_that_never_pause(self):
        a, b = self.start(options=NO_RESTARTS)
        self.cut(b, secs=TIMEOUT)
        self.later(10, faults.request_restart, self, a)
        self.assert_time(lambda: len(self.worlds) == 2, TIMEOUT, 2 * TIMEOUT)
        self.assert_statuses(0, 0)

    def test_operators_restart_outwaits_the_ranks_of_a_lost_host(self):
        a, b = self.start(options=NO_RESTARTS, nnodes=(1, 2), on_term="ignores")
        self.cut(b, secs=FOREVER)
        self.later(10, faults.request_restart, self, a)
        self.wait_for(lambda: len(self.worlds) == 2)
        self.assertEqual((b.alive, self.has_paused()), ([], False))
        self.assert_statuses(0, 1)

    def test_next_world_waits_for_the_ranks_if_a_reset_ends_the_outage_before_their_pause(self):
        a, spare = self.start([1], spares=[1], has_probes=False, on_term="ignores")
        self.cut(a, secs=17)
        faults.reset_link(self, a)
        self.wait_for(lambda: spare.alive)
        self.assert_statuses(1, 0)

    def test_elastic_job_keeps_hosts_that_return_one_by_one(self):
        hosts = self.start([1, 1, 1], nnodes=(1, 3), has_probes=False)
        for node, secs in zip(hosts, (20, 30, 39), strict=True):
            self.cut(node, secs=secs)
        # The first returns with its retransmission after 25 s. The others miss theirs, and need 51 s.
        self.assert_survived()


class SpareTests(OutageTestCase):
    def test_unreachable_spare_is_no_reason_to_give_up_early(self):
        _, b, spare = self.start(spares=[1])
        self.cut(b, spare, secs=TIMEOUT)
        self.assert_survived()

    def test_unreachable_spare_does_not_delay_a_restart(self):
        a, _, spare = self.start(options={"spare-ranks": 2}, spares=[1])
        other = self.add("other")
        self.cut(spare, secs=FOREVER)
        self.run_for(10)
        faults.signal_agent(self, a)
        self.assert_time(lambda: other.alive, 10, 10.5)
        self.assert_statuses(143, 0, 1, 0)

    def test_spare_that_is_cut_off_as_it_joins_or_is_promoted_makes_way(self):
        for secs in (0, 6):
            a, _ = self.start(options={"spare-ranks": 2})
            spare, other = self.add("spare"), self.add("other")
            self.run_for(secs)
            self.cut(spare, secs=FOREVER)
            faults.signal_agent(self, a)
            self.wait_for(lambda: self.current.barrier.checking)
            self.assert_time(lambda other=other: other.alive, 0, 8)
            self.assert_statuses(143, 0, 1, 0)

    def test_spare_survives_an_outage_that_begins_as_it_joins(self):
        self.start(options={"spare-ranks": 1})
        self.cut(self.add("spare"), secs=20)
        self.run_for(60)
        self.assert_survived()

    def test_only_spare_is_used_once_it_returns(self):
        a, _, spare = self.start(spares=[1])
        self.cut(spare, secs=20)
        faults.signal_agent(self, a)
        self.assert_statuses(143, 0, 0)

    def test_unreachable_spare_does_not_delay_the_exit(self):
        a, _, spare = self.start(spares=[1], nnodes=(2, 2), has_launcher=True)
        self.cut(spare, secs=FOREVER)
        self.work_left = 10
        self.assert_time(lambda: a.status == 0, 10, 13)
        self.assert_statuses(0, 0, 1)


class BetweenRoundsTests(OutageTestCase):
    def test_next_world_waits_for_a_host_that_is_cut_off_while_it_stops(self):
        a, b = self.start(on_term="saves")
        b.stop_secs = GRACE - 1
        faults.crash_rank(self, a)
        self.run_for(1)
        self.cut(b, secs=TIMEOUT)
        self.assert_statuses(0, 0)
        self.assertEqual(len(self.worlds), 2)

    def test_spare_replaces_a_host_that_is_cut_off_during_its_health_check(self):
        a, b, spare = self.start(spares=[1], health_secs=3)
        faults.crash_rank(self, a)
        self.run_for(1)
        self.cut(b, secs=TIMEOUT)
        self.assert_time(lambda: spare.alive, 20, 29)
        self.assert_statuses(0, 1, 0)
        self.assertEqual(len(self.worlds), 2)

    def test_ready_host_that_is_cut_off_returns_to_the_next_world(self):
        a, b = self.start(on_term="ignores")
        faults.crash_rank(self, b)
        self.run_for(1)
        self.cut(b, secs=35)
        self.assert_statuses(0, 0)
        self.assertEqual((len(a.ranks), len(b.ranks)), (2, 2))


class StopTests(OutageTestCase):
    def test_signal_kills_paused_ranks_at_once(self):
        _, b = self.start(on_term="saves")
        self.cut(b, secs=FOREVER)
        paused_at = self.wait_for(lambda: b.paused)
        faults.signal_agent(self, b)
        self.assert_time(lambda: b.outcome, paused_at, paused_at + 0.1)
        self.assertEqual((b.status, b.ranks[0].code), (143, -SIGKILL))

    def test_ranks_that_are_stopping_are_killed_instead_of_paused(self):
        _, b, _ = self.start(spares=[1], on_term="ignores")
        self.cut(b, secs=FOREVER)
        self.later(18, faults.signal_agent, self, b)
        self.assert_time(lambda: b.outcome, 20, 22)
        self.assert_statuses(0, 143, 0)

    def test_guardian_of_a_killed_agent_ends_the_grace_period_before_the_next_world(self):
        _, b, _ = self.start(spares=[1], on_term="ignores")
        self.cut(b, secs=FOREVER)
        self.later(19.5, faults.kill_agent, self, b)
        self.assert_time(lambda: not b.alive, 22, 24.9)

    def test_abort_does_not_wait_for_an_outage(self):
        a, b = self.start()
        self.cut(b, secs=FOREVER)
        self.later(12, faults.abort_run, self, a)
        self.assert_time(lambda: a.outcome and not self.is_listening, 12, 15)
        self.assert_statuses(1, 1)

    def freeze(self, node):
        node.is_frozen = node.was_frozen = node.was_cut_off = True
        self.failures += 1

    def test_agent_that_stays_frozen_after_an_outage_is_lost(self):
        _, b = self.start(options=NO_RESTARTS)
        self.freeze(b)
        self.cut(b, secs=20)
        # A running agent would have got through by then.
        self.assert_lost(108, 118)
        b.is_frozen = False
        self.assert_statuses(1, 1)

    def test_paused_ranks_of_a_frozen_agent_never_run_again(self):
        _, b = self.start(on_term="saves")
        self.cut(b, secs=30)
        self.wait_for(lambda: b.paused)
        self.freeze(b)
        self.wait_for(lambda: b.ranks[0].exit_at < math.inf)
        self.assertEqual(b.ranks[0].code, -SIGKILL)
        self.assert_lost(30, 90)
        self.add("new")
        b.is_frozen = False
        self.assert_statuses(0, 1, 0)
