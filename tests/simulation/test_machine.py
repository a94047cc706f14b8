"""A quick run of the simulation, and evidence that it finds faults. ``make simulation`` runs many more seeds."""

import random

from twisted.internet.defer import succeed

from flodl_tw.core.membership import selection
from flodl_tw.core.run.restart_policy import RestartPolicy
from flodl_tw.core.run.roll_call import RollCaller
from flodl_tw.launch.node import Node
from tests.simulation.job import SimulationTestCase
from tests.simulation.plan import draw_plan


class SeededTests(SimulationTestCase):
    def test_guarantees_hold(self):
        for seed in range(100):
            self.assertEqual(self.play_seed(seed), [], f"make simulation RUNS=1 SEED={seed}")

    def test_a_seed_determines_its_schedule(self):
        schedules = []
        for _ in range(2):
            self.play_seed(7)
            schedules.append([line[:30] for line in self.trace])
        self.assertEqual(*schedules)

    def assert_found(self, text, is_relevant):
        seeds = (seed for seed in range(20000) if is_relevant(draw_plan(random.Random(seed))))
        self.assertTrue(any(text in violation for seed in seeds for violation in self.play_seed(seed)))

    def test_finds_exits_that_are_confirmed_without_every_hosts_reply(self):
        self.patch(RollCaller, "excuse", lambda caller, member: caller._awaited.clear())
        self.assert_found("already finished", lambda plan: plan.has_failover and plan.on_term == "shares")

    def test_finds_a_replacement_that_is_turned_away(self):
        self.patch(RestartPolicy, "_may_lose_host", lambda *args: False)
        self.assert_found("quorum not met", lambda plan: plan.has_failover and not plan.spares)

    def test_finds_a_launcher_that_takes_its_controller_away_early(self):
        self.patch(Node, "wait_for_result", lambda node: succeed(None))
        self.assert_found("failed needlessly", lambda plan: plan.has_launcher and plan.health_secs and plan.spares)

    def test_finds_a_small_spare_that_blocks_a_larger_one(self):
        self.patch(selection, "MAX_SWAPS", 0)
        self.assert_found("quorum not met", lambda plan: len(set(plan.spares)) > 1 and not plan.nnodes)
