"""A step in the program's step file ends the current pause, and does nothing else."""

from unittest import TestCase

from flodl_tw.core.wire.progress import NO_SIGNAL, STARTING
from flodl_tw.core.wire.steps import StepReport
from tests.unit.core.run.reporting import ReportingWorld, sample


def send_step(world, step, *, host=0, round_number=0):
    report = StepReport(round_number, 0, step)
    world.hosts[host].send(world.hosts[host].talk.encode_extension(report))


def replay(world, samples, steps, **sender):
    """Report each step, and then five seconds without a collective."""
    for step in steps:
        send_step(world, step, **sender)
        world.report(*samples, secs=5)
    return world


class StepTests(TestCase):
    def test_job_that_only_takes_steps_hangs_once_they_stop(self):
        world = replay(ReportingWorld(10, 30).train(), (3, 3, 3), range(1, 20))
        self.assertIsNone(world.run.state.failure)
        self.assertEqual(world.fetch()["status"], "training")
        self.assertEqual(world.fetch()["progress"]["longest_pause_secs"], 5)

        world.report(3, 3, 3, secs=7)
        self.assertEqual(world.run.state.failure.pause.option, "--hang-timeout")

    def test_step_must_advance_and_come_from_rank_0_of_this_round(self):
        for steps, sender in (
            ((7, 7, 7), {}),
            ((7, 6, 5), {}),
            ((1, 2, 3), {"host": 1}),
            ((1, 2, 3), {"round_number": 1}),
        ):
            world = replay(ReportingWorld(10).train(), (3, 3, 3), steps, **sender)
            self.assertIsNotNone(world.run.state.failure, (steps, sender))

    def test_steps_of_a_later_training_count(self):
        world = replay(ReportingWorld(12).train(), (3, 3, 3), (900, 1, 2, 3, 4))
        self.assertIsNone(world.run.state.failure)

    def test_step_ends_a_reported_stall(self):
        world = ReportingWorld().train().report(3, 3, 3, secs=65)
        self.assertIsNotNone(world.run.hangs.stall)
        send_step(world, 1)
        self.assertIsNone(world.run.hangs.stall)

    def test_step_does_not_end_the_startup(self):
        starting = [sample(0, probe=STARTING)] * 3
        world = replay(ReportingWorld(10, 30), starting, range(1, 9)).report(*starting, secs=20)
        self.assertIsNone(world.run.state.failure)

        world.report(*starting, secs=7)
        self.assertEqual(world.run.state.failure.pause.option, "--hang-startup-timeout")

    def test_step_does_not_make_a_job_monitored(self):
        samples = (sample(3), sample(3), sample(0, probe=NO_SIGNAL))
        world = replay(ReportingWorld(10, 30), samples, range(1, 4)).report(*samples, secs=40)
        self.assertIsNone(world.run.state.failure)

    def test_rank_that_takes_steps_alone_is_no_straggler(self):
        world = replay(ReportingWorld().train(), (3, 4, 4), range(1, 30))
        self.assertIsNone(world.run.hangs.straggler)

    def test_step_does_not_show_that_the_hosts_still_reach_each_other(self):
        world = ReportingWorld().train()
        progressed_at = world.run.round.progress.progressed_at
        replay(world, (3, 3, 3), range(1, 4))
        self.assertEqual(world.run.round.progress.progressed_at, progressed_at)
