"""What the rules for hangs make of the samples of a rank that has failed, but cannot exit."""

from flodl_tw.core.wire.progress import FINISHED, IDLE, STARTING, UNKNOWN
from tests.support.in_memory import InMemoryTestCase
from tests.unit.core.run.reporting import ReportingWorld, sample

EXITING = sample(3, probe=FINISHED, state="Z")
STUCK = sample(3, state="Z", silent_secs=60)
WITHOUT_GROUP = sample(0, probe=IDLE)


class FailedExitTests(InMemoryTestCase):
    def test_timeout_counts_from_the_last_collective_if_peers_wait(self):
        world = ReportingWorld(30).train().report(4, EXITING, 4, secs=60)
        self.assertIsNone(world.run.failure)
        self.assertIn("rank 1 of host 'h1' is unresponsive", world.report(4, STUCK, 4, secs=3).run.failure)

    def test_timeout_otherwise_counts_from_the_agents_limit(self):
        world = ReportingWorld(30).train().report(*[EXITING] * 3, secs=60)
        self.assertIsNone(world.report(*[STUCK] * 3, secs=29).run.failure)
        self.assertIsNotNone(world.report(*[STUCK] * 3, secs=3).run.failure)

    def test_rank_without_a_group_ends_the_round_only_if_a_peer_waits_for_it(self):
        stuck = sample(0, probe=UNKNOWN, state="Z", silent_secs=60)
        world = ReportingWorld(10, 20).report(WITHOUT_GROUP, stuck, WITHOUT_GROUP, secs=70)
        self.assertEqual((world.run.failure, world.run.hangs.stall), (None, None))

        waiting = sample(0, probe=STARTING)
        self.assertEqual(world.report(waiting, stuck, waiting, secs=23).run.state.failure.rank, 1)

    def test_world_that_never_had_a_group_does_not_seem_to_start_training(self):
        world = ReportingWorld().report(*[WITHOUT_GROUP] * 3, secs=200)
        world.report(*[sample(0, state="Z", silent_secs=60)] * 3, secs=3)
        self.assertEqual(world.fetch()["status"], "paused")

        world.report(*[sample(0, state="Z", silent_secs=60)] * 3, secs=60)
        self.assertAlmostEqual(world.harness.controller.build_report().totals["unknown"], 200, delta=2)
