"""The limit on a pause in which a rank keeps working, or a DataLoader keeps yielding."""

from flodl_tw.core.diagnosis.failure_text import format_cause
from flodl_tw.core.run.stall_text import STILL_WORKING
from flodl_tw.core.wire.progress import STARTING
from tests.support.in_memory import InMemoryTestCase
from tests.unit.core.run.reporting import ReportingWorld, sample


class WorkingRankTests(InMemoryTestCase):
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

    def test_one_write_does_not_replace_a_short_startup_limit(self):
        starting = [sample(0, probe=STARTING)] * 3
        world = ReportingWorld(40, 8).report(*starting, secs=3).report(*starting, writing=[0])
        self.assertEqual(world.report(*starting, secs=10).run.state.failure.pause.option, "--hang-startup-timeout")

    def test_batch_or_continued_writing_replaces_a_short_startup_limit(self):
        starting = [sample(0, probe=STARTING)] * 3
        world = ReportingWorld(40, 8).report(*starting, secs=3)
        self.assertIsNone(world.report(*starting, yielding=[0]).report(*starting, secs=30).run.failure)
        self.assertIsNone(ReportingWorld(40, 8).report(*starting, secs=30, writing=[0]).run.failure)

    def test_writing_has_the_longer_limit_and_does_not_reset_the_pause(self):
        self.assert_hang(
            ReportingWorld(8, 40).train().report(3, 3, 3, secs=42, writing=[2]), 40, "--hang-startup-timeout"
        )
        world = ReportingWorld(8, 40).train().report(3, 3, 3, secs=20, writing=[2])
        self.assert_hang(world.report(3, 3, 3, secs=10), 28, "--hang-timeout")

    def test_stall_says_that_a_rank_is_working(self):
        for writing, notes in (([1], (STILL_WORKING,)), ([], ())):
            world = ReportingWorld().train().report(3, 3, 3, secs=63, writing=writing)
            self.assertEqual(world.run.hangs.describe_stall().notes, notes)
            self.assertEqual(world.run.hangs.find_hang(0, has_timed_out=False).notes, ())

    def test_message_says_that_a_rank_was_working_and_which_option_to_raise(self):
        working = "a rank on h1 was still working"
        for world, notes in (
            (self.skip_batches(42), (f"{working}; if the job was healthy, raise --hang-startup-timeout",)),
            (self.skip_batches(42, (40, 40)), (f"{working}; if the job was healthy, raise --hang-timeout",)),
            (
                self.skip_batches(34).report(3, 3, 3, secs=8),
                (f"{working} 6 s before the limit; if the job was healthy, raise --hang-startup-timeout",),
            ),
            (self.skip_batches(2, (40, 40)).report(3, 3, 3, secs=40), ()),
            (self.skip_batches(20).report(3, 3, 3, secs=10), ()),
        ):
            self.assertEqual(world.run.state.failure.notes, notes)

    def test_message_names_the_host_that_worked_last(self):
        world = ReportingWorld(8, 40).train().report(3, 3, 3, secs=20, writing=[2])
        failure = world.report(3, 3, 3, secs=22, writing=[0]).run.state.failure
        self.assertRegex(failure.notes[0], "^a rank on h0 was still working;")

    def test_hang_timeout_claims_only_that_no_collective_was_issued(self):
        failure = self.skip_batches(0).report(3, 3, 3, secs=10).run.state.failure
        self.assertRegex(format_cause(failure)[0], r"for 8 s \(--hang-timeout\); no collective was issued$")
        self.assertRegex(format_cause(self.skip_batches(42).run.state.failure)[0], r"\(--hang-startup-timeout\)$")
