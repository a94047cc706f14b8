"""A quick run of the simulation, and evidence that it finds faults. ``make simulation`` runs many more seeds."""

from twisted.internet.defer import succeed

from flodl_tw.agent.round.rank_pauser import RankPauser
from flodl_tw.agent.round.stop_agreement import StopAgreement
from flodl_tw.core.membership import selection
from flodl_tw.core.run import outage_policy
from flodl_tw.core.run.known_stops import KnownStops
from flodl_tw.core.run.outage_policy import OutagePolicy
from flodl_tw.core.run.restart_policy import RestartPolicy
from flodl_tw.core.run.roll_call import RollCaller
from flodl_tw.launch.node import Node
from tests.simulation.job import SimulationTestCase
from tests.simulation.plan import draw_job


class SeededTests(SimulationTestCase):
    def test_guarantees_hold(self):
        for seed in range(100):
            self.assertEqual(self.play_seed(seed), [], f"make simulation RUNS=1 SEED={seed}")

    def test_a_seed_determines_its_schedule(self):
        for has_outages in (False, True):
            seed = next(seed for seed in range(7, 100) if draw_job(seed)[0].has_outages == has_outages)
            schedules = []
            for _ in range(2):
                self.play_seed(seed)
                schedules.append([line[:30] for line in self.trace])
            self.assertEqual(*schedules)

    def assert_found(self, text, is_relevant, first_seed=0, outage_share=0):
        """Search for a violation. ``first_seed`` saves time for as long as the schedules stay the same."""
        seeds = (seed for seed in range(first_seed, 20000) if is_relevant(draw_job(seed, outage_share)[0]))
        self.assertTrue(any(text in each for seed in seeds for each in self.play_seed(seed, outage_share, 0)))

    def assert_found_in_outage(self, text, is_relevant, first_seed=0):
        self.assert_found(text, lambda plan: plan.has_outages and is_relevant(plan), first_seed, outage_share=1)

    def test_finds_exits_that_are_confirmed_without_every_hosts_reply(self):
        self.patch(RollCaller, "excuse", lambda caller, member: caller._awaited.clear())
        self.assert_found("already finished", lambda plan: plan.has_failover and plan.on_term == "shares", 122)

    def test_finds_a_replacement_that_is_turned_away(self):
        self.patch(RestartPolicy, "_may_lose_host", lambda *args: False)
        self.assert_found("quorum not met", lambda plan: plan.has_failover and not plan.spares, 192)

    def test_finds_a_launcher_that_takes_its_controller_away_early(self):
        self.patch(Node, "wait_for_result", lambda node: succeed(None))
        self.assert_found(
            "failed needlessly", lambda plan: plan.has_launcher and plan.health_secs and plan.spares, 4137
        )

    def test_finds_a_small_spare_that_blocks_a_larger_one(self):
        self.patch(selection, "MAX_SWAPS", 0)
        self.assert_found("quorum not met", lambda plan: len(set(plan.spares)) > 1 and not plan.nnodes, 529)

    def test_finds_a_missing_pause(self):
        self.patch(RankPauser, "_pause", lambda pauser: None)
        self.assert_found_in_outage("no pause", lambda plan: plan.can_replace_hosts and plan.work_secs > 30, 46)

    def test_finds_a_pause_in_a_job_that_cannot_replace_hosts(self):
        self.patch(OutagePolicy, "can_replace_hosts", True)
        self.assert_found_in_outage("nothing can replace", lambda plan: not plan.can_replace_hosts, 359)

    def test_finds_an_early_loss(self):
        self.patch(OutagePolicy, "_can_do_without_unreachable", lambda *args: True)
        self.assert_found_in_outage("early loss", lambda plan: not plan.spares, 59)

    def test_finds_a_late_loss(self):
        self.patch(outage_policy, "is_isolated", lambda *args, **kwargs: True)
        self.assert_found_in_outage("late loss", lambda plan: plan.spares and plan.outage_secs > 30, 207)

    def assert_found_in_preemption(self, text, first_seed):
        self.assert_found_in_outage(text, lambda plan: plan.has_preemptions and plan.can_replace_hosts, first_seed)

    def test_finds_a_known_stop_that_is_cut_short(self):
        self.patch(StopAgreement, "confirm", lambda agreement: None)
        self.assert_found_in_preemption("paused or killed", 20)

    def test_finds_a_killed_agent_whose_ranks_get_a_second_grace_period(self):
        self.patch(StopAgreement, "_enforce", lambda agreement, end: agreement.on_change())
        self.assert_found_in_preemption("long grace", 44)

    def test_finds_a_world_that_does_not_wait_for_the_grace_period(self):
        record_stop = KnownStops.record_stop
        self.patch(KnownStops, "record_stop", lambda stops, member, grace: record_stop(stops, member, 0))
        self.assert_found_in_preemption("overlap", 432)

    def test_finds_a_world_that_waits_for_longer_than_the_grace_period(self):
        record_stop = KnownStops.record_stop
        self.patch(KnownStops, "record_stop", lambda stops, member, grace: record_stop(stops, member, grace + 20))
        self.assert_found_in_preemption("late world", 167)
