"""What the controller's launcher of a Slurm step tells ``flodl-tw batch``, and when."""

from flodl_tw.agent.round.worker_group import WorkerGroup
from flodl_tw.core.wire.hidden_losses import RanksSettled, SaveLost
from flodl_tw.launch import job
from tests.simulation import faults
from tests.simulation.outage_scenario import FOREVER, TIMEOUT, OutageTestCase


class ResultTests(OutageTestCase):
    def setUp(self):
        super().setUp()
        self.results = []
        self.patch(job, "send_result", lambda token, training: self.results.append(training))
        self.a, self.b = self.start(nnodes=(2, 2), has_launcher=True, slurm_step="7.0")

    def finish(self):
        self.wait_for_result()
        (training,) = self.results
        return training.result, training.oom_host, training.unsettled_host

    def wait_for_result(self):
        self.work_left = min(self.work_left, 3)
        self.run_until(lambda: self.results, FOREVER)

    def succeed_with_leftover(self):
        """End the run while host b still waits for a process of its ranks. Return that host's round."""
        held = []
        finish = WorkerGroup._on_all_exited

        def hold(group, *arguments):
            if group.settings.host == "b" and not held:
                held.append(group)
            else:
                finish(group, *arguments)

        self.patch(WorkerGroup, "_on_all_exited", hold)
        self.work_left = 3
        self.run_until(lambda: held and self.ending, FOREVER)
        return held[0]

    def test_success_is_reported_at_once(self):
        self.assertEqual(self.finish(), ("done", None, None))
        self.assertEqual(self.results[0].step, "7.0")
        self.assertLess(self.now - self.ending.at, 1)

    def test_age_is_the_time_since_the_result(self):
        group = self.succeed_with_leftover()
        self.run_for(100)
        group._on_all_exited()
        self.assertEqual(self.finish(), ("done", None, None))
        self.assertAlmostEqual(self.results[0].age, self.now - self.ending.at, delta=0.5)

    def test_oom_kill_on_another_host_is_reported(self):
        self.b.hardware.oom_kills = 1
        self.assertEqual(self.finish(), ("done", "b", None))

    def test_oom_kill_in_an_earlier_round_is_not(self):
        self.b.hardware.oom_kills = 1
        faults.crash_rank(self, self.b)
        self.run_for(10)
        self.b.agent.workers.link.send_extension(RanksSettled(0, True))
        self.assertEqual(self.finish(), ("done", None, None))

    def test_save_that_is_lost_after_the_success_fails_the_run(self):
        group = self.succeed_with_leftover()
        self.run_for(600)
        self.assertEqual(self.results, [])
        group.link.send_extension(SaveLost())
        group.link.close()
        self.assertEqual(self.finish(), ("failed", None, "b"))

    def test_host_that_is_cut_off_after_the_success_is_not_awaited_for_long(self):
        self.succeed_with_leftover()
        self.cut(self.b, secs=FOREVER)
        self.assertEqual(self.finish(), ("done", None, "b"))
        self.assertLess(self.now - self.cut_at, TIMEOUT + 15)
