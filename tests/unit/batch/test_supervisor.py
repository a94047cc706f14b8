"""A batch job from the start of ``srun`` to its exit status, on a fake clock."""

from signal import SIGTERM, SIGUSR1

from tests.unit.batch.supervision import SupervisorTestCase

PREEMPTED_AT = "2027-01-01T00:00:00"


class ResultTests(SupervisorTestCase):
    def test_success_is_silent(self):
        self.start()
        self.finish("done", 0)
        self.assert_ends(0)
        self.assertEqual(self.lines, [])

    def test_failure_keeps_the_status_of_the_rank(self):
        self.start()
        self.finish("failed", 42)
        self.assert_ends(42)

    def test_status_0_without_a_result_is_a_failure(self):
        self.start()
        self.srun.callback(0)
        self.assert_ends(1)
        self.assertIn("no launcher has reported", self.lines[0])

    def test_srun_is_killed_only_after_the_step_has_ended(self):
        for result, status in (("done", 0), ("failed", 42)):
            self.start()
            self.report(result, status=status)
            self.wait(900)
            self.job.steps.remove("1")
            self.job.failures["scontrol"] = 3
            self.wait(60)
            self.assertNoResult(self.status)
            self.wait(30)
            self.assert_ends(status)

    def test_slurm_is_not_polled_during_the_training(self):
        self.start()
        self.wait(900)
        self.assertEqual(len(self.job.calls), 1)

    def test_job_is_requeued_once_slurm_removes_the_lost_node(self):
        self.start()
        self.finish("failed", 1, has_lost_host=True)
        self.wait(400)
        self.job.hosts.pop()
        self.wait(60)
        self.assert_ends(1, requeues=1)

    def test_job_fails_if_slurm_keeps_the_lost_node(self):
        self.start()
        self.finish("failed", 1, has_lost_host=True)
        self.wait(479)
        self.assertNoResult(self.status)
        self.wait(1)
        self.assert_ends(1)

    def test_refused_requeue_is_explained(self):
        self.start(preempted_at=PREEMPTED_AT, failures={"scontrol": 100})
        self.finish("interrupted", 143)
        self.assert_ends(143)
        self.assertIn("cannot requeue job 7 (Socket timed out)", self.lines[-1])


class TimeLimitTests(SupervisorTestCase):
    def test_abort_is_repeated_until_the_controller_listens(self):
        self.start()
        self.is_listening = False
        self.supervisor.handle_signal(SIGUSR1)
        self.supervisor.handle_signal(SIGUSR1)
        self.wait(10)
        self.is_listening = True
        self.wait(10)
        self.assertEqual(self.aborts, ["job time limit reached"])
        self.finish("aborted", 1)
        self.assert_ends(1, requeues=1)

    def test_job_is_requeued_30_s_before_its_limit_while_ranks_save(self):
        for left, secs in (("3:00", 150), ("15:00", 870)):
            self.start(left=left)
            self.supervisor.handle_signal(SIGUSR1)
            self.wait(secs - 1)
            self.assertEqual(self.job.requeues, 0)
            self.wait(1)
            self.assertEqual(self.job.requeues, 1)

            # The ranks can still use KillWait.
            self.supervisor.handle_signal(SIGTERM)
            self.assertNoResult(self.status)
            self.finish("aborted", 1)
            self.assert_ends(143, requeues=1)

    def test_lead_of_the_template_applies_if_slurm_does_not_answer(self):
        self.start(left="15:00")
        self.job.failures["squeue"] = 1
        self.supervisor.handle_signal(SIGUSR1)
        self.wait(150)
        self.assertEqual(self.job.requeues, 1)

    def test_job_that_finished_before_the_signal_is_not_requeued(self):
        self.start()
        self.wait(10)
        self.supervisor.handle_signal(SIGUSR1)
        self.report("done", age=1)
        self.wait(170)
        self.srun.callback(0)
        self.assert_ends(0)

    def test_job_that_finishes_after_the_signal_is_requeued(self):
        self.start()
        self.supervisor.handle_signal(SIGUSR1)
        self.wait(1)
        self.finish("done", 0)
        self.assert_ends(1, requeues=1)

    def test_signal_is_ignored_with_a_limit_of_at_most_four_minutes(self):
        for limit, later_limit, aborts in (("4:00", "4:00", 0), ("5:00", "5:00", 1), ("4:00", "1:00:00", 1)):
            self.start(limit=limit)
            self.job.limit = later_limit
            self.supervisor.handle_signal(SIGUSR1)
            self.wait(200)
            self.assertEqual((len(self.aborts), self.job.requeues), (aborts, aborts))


class SigtermTests(SupervisorTestCase):
    def test_script_waits_for_the_save_and_does_not_requeue(self):
        for state, aborts in (("RUNNING", ["the batch script received SIGTERM"]), ("COMPLETING", [])):
            self.start(state=state)
            self.supervisor.handle_signal(SIGTERM)
            self.wait(600)
            self.assertNoResult(self.status)
            self.finish("done", 0)
            self.assert_ends(143)
            self.assertEqual(self.aborts, aborts)

    def test_signal_cancels_the_requeue_before_the_time_limit(self):
        self.start()
        self.supervisor.handle_signal(SIGUSR1)
        self.supervisor.handle_signal(SIGTERM)
        self.wait(180)
        self.finish("aborted", 1)
        self.assert_ends(143)

    def test_signal_ends_the_wait_for_a_lost_node(self):
        self.start()
        self.finish("failed", 1, has_lost_host=True)
        self.job.hosts.pop()
        self.supervisor.handle_signal(SIGTERM)
        self.assert_ends(143)


class ExtraRunTests(SupervisorTestCase):
    def preempt(self, **attributes):
        self.start(preempted_at=PREEMPTED_AT, **attributes)
        self.finish("interrupted", 143)
        self.assert_ends(143, requeues=1)

    def list_files(self):
        return list(self.directory.iterdir())

    def test_extra_run_repeats_the_status_and_the_next_run_trains(self):
        for result, srun_status, status in (("done", 0, 0), ("done", 1, 0), ("failed", 42, 42)):
            self.preempt()
            self.start(requeues=1)
            self.finish(result, srun_status)
            self.assertEqual(self.create_extra_run(2).take_status(), status)
            self.assertEqual(self.list_files(), [])

    def test_job_that_is_preempted_after_its_result_does_not_train_again(self):
        self.start()
        self.report("done")
        self.job.preempted_at = PREEMPTED_AT
        self.srun.callback(0)
        self.assert_ends(0)
        self.assertEqual(self.create_extra_run(1).take_status(), 0)

    def test_later_job_with_the_same_id_trains(self):
        for requeues, program in ((0, ["true"]), (1, ["true"]), (3, ["true"]), (2, ["other"])):
            self.preempt()
            self.start(requeues=1)
            self.finish("done", 0)
            self.assertIsNone(self.create_extra_run(requeues, program).take_status())

    def test_next_run_trains_unless_the_job_is_known_to_be_undisturbed(self):
        for attributes in ({"preempted_at": PREEMPTED_AT}, {"state": "COMPLETING"}, {"failures": {"squeue": 100}}):
            self.preempt()
            self.start(requeues=1, **attributes)
            self.finish("done", 0)
            self.assertIsNone(self.create_extra_run(2).take_status())

    def test_only_the_releases_with_an_extra_run_leave_a_file(self):
        with_extra_run = ("24.05.0", "25.11.2", "26.05.1", "unknown")
        for release in ("22.05.8", "23.11.10", "26.05.5", "26.05.10", "26.11.0", "27.05.0", *with_extra_run):
            self.setUp()
            self.preempt(release=release)
            self.assertEqual(bool(self.list_files()), release in with_extra_run, release)

    def test_aborted_job_is_cancelled_only_after_a_preemption(self):
        self.start()
        self.finish("aborted", 1)
        self.assertEqual(self.job.state, "RUNNING")

        self.preempt()
        self.start(requeues=1)
        self.finish("aborted", 1)
        self.assertEqual((self.job.state, self.list_files()), ("CANCELLED", []))

    def test_sigterm_leaves_a_file_only_during_a_preemption_with_grace_time(self):
        for preempted_at, grace_time, count in (("N/A", 9, 0), (PREEMPTED_AT, 0, 0), (PREEMPTED_AT, 9, 1)):
            self.start(state="COMPLETING", preempted_at=preempted_at, grace_time=grace_time)
            self.supervisor.handle_signal(SIGTERM)
            self.assertEqual(len(self.list_files()), count)
