"""The limit on an early pause in which a DataLoader keeps yielding."""

from flodl_tw.core.wire.progress import STARTING
from tests.support.in_memory import InMemoryTestCase
from tests.unit.core.run.reporting import ReportingWorld, sample


class SkippedBatchTests(InMemoryTestCase):
    def skip_batches(self, secs, limits=(8, 40)):
        return ReportingWorld(*limits).train().report(3, 3, 3, secs=secs, yielding=[1])

    def assert_hang(self, world, secs, option):
        pause = world.run.state.failure.pause
        self.assertEqual((pause.secs, pause.option), (secs, option))

    def test_job_survives_and_the_pause_still_counts(self):
        world = self.skip_batches(35).report(4, 4, 4)
        self.assertIsNone(world.run.failure)
        self.assertEqual(world.fetch()["progress"]["longest_pause_secs"], 35)
        self.assert_hang(world.report(4, 4, 4, secs=10), 8, "--hang-timeout")

    def test_endless_loop_ends_at_the_longer_limit(self):
        self.assert_hang(self.skip_batches(42), 40, "--hang-startup-timeout")
        self.assert_hang(self.skip_batches(42, (40, 8)), 40, "--hang-timeout")

    def test_stuck_loader_has_the_hang_timeout_from_its_last_batch(self):
        self.assert_hang(self.skip_batches(20).report(3, 3, 3, secs=10), 28, "--hang-timeout")

    def test_batches_never_shorten_a_limit(self):
        starting = [sample(0, probe=STARTING)] * 3
        self.assertIsNone(ReportingWorld(8, 40).report(*starting, yielding=[0]).report(*starting, secs=30).run.failure)
        self.assertIsNone(self.skip_batches(50, (None, 8)).run.failure)

    def test_disabled_startup_limit_is_the_longer_one(self):
        self.assertIsNone(self.skip_batches(50, (8, None)).run.failure)
