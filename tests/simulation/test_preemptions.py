"""Stops that meet an outage or a power failure. Each scenario must also satisfy ``preemption_rules``."""

from signal import SIGKILL

from flodl_tw.core.run import events
from tests.simulation import faults, preemptions
from tests.simulation.outage_scenario import FOREVER, OutageTestCase

GRACE = 60
SAVE_SECS = 50
FENCE_SECS = GRACE + 5


class PreemptionTestCase(OutageTestCase):
    def start(self, sizes=(1, 1), options=(), **fields):
        options = {"outage-timeout": 300, "join-timeout": 600, "max-join-timeout": 600, **dict(options)}
        nodes = super().start(sizes, options, **{"grace": GRACE, "on_term": "saves", **fields})
        for node in self.hosts:
            node.stop_secs = SAVE_SECS
        return nodes

    def preempt(self, *nodes, moment="during the save", **arguments):
        """Preempt the nodes. Times then count from the notice."""
        notice_at = self.now
        preemptions.preempt(self, nodes, moment, **arguments)
        self.cut_at = notice_at

    def assert_saved(self, node):
        self.wait_for(lambda: not node.ranks[0].running)
        self.assertEqual((node.ranks[0].code, self.has_paused()), (0, False), self.describe())


class NextWorldTests(PreemptionTestCase):
    def test_pool_that_is_reclaimed_together_is_replaced_after_the_grace_period(self):
        self.preempt(*self.start())
        self.add("c")
        new = self.add("d")
        self.assert_time(lambda: new.alive, FENCE_SECS, FENCE_SECS + 1)
        self.assertEqual(self.list_events(events.WorldDelayed)[0].host_count, 2)
        self.assertEqual(self.count("world-delayed"), 1)
        self.assert_statuses(None, None, 0, 0)

    def test_elastic_job_continues_on_the_controllers_host_after_the_grace_period(self):
        a, b, c = self.start([1, 1, 1], nnodes=(1, 3), has_launcher=True)
        self.preempt(b, c)
        self.assert_time(lambda: len(a.ranks) == 2, FENCE_SECS, FENCE_SECS + 1)
        self.assert_statuses(0, None, None)

    def test_departing_host_is_given_up_on_early_although_nothing_can_replace_it(self):
        _, b = self.start()
        self.preempt(b, secs=10)
        self.assert_time(lambda: self.count("host-left"), 30, 36)

    def test_host_that_was_only_told_to_stop_delays_the_next_world_until_its_own_grace_period_ends(self):
        a, b, spare = self.start(spares=[2])
        self.preempt(a, others=[b])
        self.assert_time(lambda: spare.alive, FENCE_SECS, FENCE_SECS + 1)
        self.assert_statuses(None, None, 0)

    def test_host_that_dies_in_its_health_check_does_not_cost_the_grace_period(self):
        a, b, spare = self.start(spares=[1], health_secs=20, on_term="dies")
        faults.crash_rank(self, a)
        self.run_for(2)
        self.cut(b, secs=FOREVER)
        self.assert_time(lambda: spare.alive, 20, 45)

    def test_reset_during_the_save_does_not_start_the_grace_period_again(self):
        _, b, spare = self.start(spares=[1])
        self.cut_at = self.now
        faults.signal_agent(self, b)
        self.later(40, faults.reset_link, self, b)
        self.assert_time(lambda: spare.alive, FENCE_SECS, FENCE_SECS + 1)
        self.assert_statuses(0, 143, 0)

    def test_agent_that_is_killed_after_a_reset_does_not_either(self):
        _, b, spare = self.start(spares=[1], on_term="ignores")
        faults.reset_link(self, b)
        self.later(40, faults.kill_agent, self, b)
        self.assert_statuses(0, None, 0)
        self.assertEqual((len(spare.ranks), self.outages.excuses), (1, set()))

    def test_next_run_of_a_rearming_controller_waits_for_the_grace_period(self):
        (a,) = self.start([1], {"max-restarts": 0, "after-run": "rearm"})
        self.preempt(a, secs=1, outage_secs=FOREVER)
        self.later(15, faults.abort_run, self, a)
        self.wait_for(lambda: self.ending)
        self.run_for(3)
        self.ending = None
        new = self.add("new")
        self.assert_saved(a)
        self.assert_time(lambda: new.alive, FENCE_SECS, FENCE_SECS + 1)


class SaveTests(PreemptionTestCase):
    def test_departing_host_saves_during_an_outage(self):
        _, b, _ = self.start(spares=[1])
        self.preempt(b, secs=8, outage_secs=FOREVER)
        self.assert_saved(b)
        self.assert_statuses(0, 143, 0)

    def test_departing_host_saves_although_no_restart_is_left(self):
        a, b = self.start(options={"max-restarts": 1}, on_term="dies")
        faults.crash_rank(self, a)
        self.run_for(10)
        self.plan.on_term = "saves"
        self.preempt(b, secs=1, outage_secs=FOREVER)
        self.wait_for(lambda: b.outcome)
        self.assertEqual((b.ranks[-1].code, self.has_paused()), (0, False))

    def test_host_that_stays_saves_and_returns_to_the_next_round(self):
        a, b = self.start()
        faults.crash_rank(self, a)
        self.run_for(8)
        self.cut(b, secs=40)
        self.assert_saved(b)
        self.assert_statuses(0, 0)

    def test_ranks_of_a_killed_agent_are_gone_when_their_grace_period_ends(self):
        _, b, _ = self.start(spares=[1], on_term="ignores")
        self.preempt(b, secs=1, outage_secs=FOREVER)
        self.later(40, faults.kill_agent, self, b)
        self.assert_time(lambda: not b.alive, GRACE, GRACE + 2)
        self.assert_statuses(0, None, 0)


class LostFrameTests(PreemptionTestCase):
    def test_ranks_are_killed_as_in_any_outage_if_the_notice_is_lost(self):
        _, b, _ = self.start(spares=[1])
        self.preempt(b, moment="before the notice", outage_secs=FOREVER)
        self.assert_time(lambda: not b.alive, 19, 24)
        self.assertEqual(b.ranks[0].code, -SIGKILL)
        self.assert_statuses(0, 143, 0)

    def test_ranks_are_killed_but_still_awaited_if_the_acknowledgment_is_lost(self):
        a, b, spare = self.start(spares=[1])
        a.stop_secs = 0
        self.preempt(b, moment="notice sent", outage_secs=FOREVER)
        self.assert_time(lambda: not b.alive, 19, 24)
        self.assert_time(lambda: spare.alive, FENCE_SECS, FENCE_SECS + 1)
        self.assert_statuses(0, 143, 0)

    def test_ranks_save_and_are_awaited_if_the_reply_to_the_rounds_end_is_lost(self):
        a, b, spare = self.start(spares=[1])
        faults.crash_rank(self, a)
        self.run_until(lambda: self.count("round-over"))
        self.cut(b, secs=FOREVER)
        self.assert_saved(b)
        self.assertEqual(spare.ranks, [])
        self.assert_time(lambda: spare.alive, FENCE_SECS, FENCE_SECS + 6)
        self.assert_statuses(0, 1, 0)

    def test_one_lost_notice_in_a_reclaimed_pool_does_not_cost_the_outage_timeout(self):
        a, b, spare = self.start(spares=[2])
        preemptions.lose_contact(self, [b], None)
        self.preempt(a, secs=5)
        # Had b not lost power, it could have completed collectives for as long as a's ranks ran.
        self.assert_time(lambda: spare.alive, 2 * FENCE_SECS + 25, 2 * FENCE_SECS + 26)
        self.assert_statuses(None, None, 0)

    def test_ranks_pause_if_a_frozen_agent_reads_the_rounds_end_long_after_its_last_contact(self):
        a, b, _ = self.start(spares=[1], has_probes=False)
        b.is_frozen = b.was_frozen = True
        faults.request_restart(self, a)
        self.run_for(1)
        self.cut(b, secs=FOREVER)
        self.later(15, setattr, b, "is_frozen", False)
        self.assert_time(lambda: b.paused, 15, 22)

    def test_host_that_was_never_sent_the_rounds_end_is_not_awaited(self):
        a, b, spare = self.start(spares=[1])
        self.cut(b, secs=FOREVER)
        self.later(12, faults.crash_rank, self, a)
        self.assert_time(lambda: spare.alive, 24, 27)
        self.assert_statuses(0, 1, 0)


class ControllersHostTests(PreemptionTestCase):
    def test_other_host_saves_and_exits(self):
        a, b = self.start(nnodes=(2, 2), has_launcher=True)
        self.preempt(a, secs=10)
        self.assert_saved(b)
        self.assert_time(lambda: b.outcome, SAVE_SECS, SAVE_SECS + 1)
        self.assert_statuses(None, 1)

    def test_other_host_of_a_job_without_restarts_does_not_wait_for_an_outage(self):
        a, b = self.start(options={"max-restarts": 0}, nnodes=(2, 2), has_launcher=True)
        self.preempt(a, secs=10)
        self.assert_time(lambda: b.outcome, 35 + SAVE_SECS, 41 + SAVE_SECS)
        self.assert_statuses(None, 1)

    def test_spares_exit_even_if_they_join_after_the_signal(self):
        a, _, spare = self.start(nnodes=(1, 2), has_launcher=True, spares=[1], options={"spare-ranks": 2})
        self.cut_at = self.now
        faults.signal_agent(self, a)
        self.run_for(1)
        late = self.add("late")
        self.later(9, faults.cut_power, self, a)
        self.assert_time(lambda: spare.outcome and late.outcome, 30, 45)
        self.assertEqual((spare.status, late.status, len(self.worlds)), (1, 1, 1))

    def test_departure_of_another_host_does_not_end_the_job(self):
        _, b, _ = self.start(nnodes=(1, 2), has_launcher=True, spares=[1])
        self.preempt(b)
        self.assert_statuses(0, None, 0)
