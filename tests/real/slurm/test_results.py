"""How ``batch`` ends a job: it is COMPLETED if, and only if, its training has finished."""

import json
import unittest

from tests.real.slurm.cases import SlurmTestCase
from tests.real.slurm.cluster import RELEASE
from tests.support.full import full_only

EVALUATION = "flodl-tw launch --standalone --no-python true"
GREEDY = "python -c 'bytes([1]) * (1 << 30)'"
SKIPPED = "has already ended with status"


class FailedStepTests(SlurmTestCase):
    """``srun`` fails in these jobs, at least from Slurm 23.02 on."""

    def survive_a_dead_node(self, program="python rank.py"):
        self.cluster.environ["FLODL_TW_MIN_NODES"] = "1"
        self.submit_template("-N2", program)
        self.wait_for_events(2, "start")
        self.lose("node2")
        self.wait_for_events(1, "start", round=1)

    def test_dependent_job_starts_after_a_dead_node(self):
        self.survive_a_dead_node()
        self.shell(f"sbatch --dependency=afterok:{self.job} --output=/dev/null --wrap='touch evaluated'")
        self.assert_completes(1)
        self.wait_until((self.home / "evaluated").exists)

    @full_only
    def test_later_launch_does_not_hide_a_finished_training(self):
        self.survive_a_dead_node(f"sh -c 'python rank.py && ! {EVALUATION.replace('true', 'false')}'")
        self.assert_completes(1)

    @full_only
    def test_slow_epilog_and_a_later_launch_do_not_fail_a_finished_training(self):
        self.cluster.environ["SLURM_EPILOG"] = self.write_script("epilog", "sleep 60")
        self.submit_template("-N1", f"sh -c 'python rank.py && ! {EVALUATION.replace('true', 'false')}'")
        self.assert_completes(1)

    @full_only
    def test_job_waits_for_a_background_save_on_another_node(self):
        self.start_background_save()
        self.assert_ends("COMPLETED", 0)
        self.assertEqual((self.home / "model").stat().st_size, 50 << 20)

    def test_job_fails_if_a_signal_cuts_off_a_background_save(self):
        self.cluster.environ["FLODL_TW_STOP_GRACE"] = "1"
        self.start_background_save()
        self.shell(f"scancel --signal=TERM {self.job}")
        self.assert_ends("FAILED", 143)
        self.assertIn("may have been cut off", self.read("out"))

    def test_wrapper_does_not_hide_a_launcher_that_is_killed_during_a_background_save(self):
        script = '"$@" & echo $! >launcher.$(hostname); wait'
        self.cluster.environ["FLODL_TW_SRUN"] = self.write_script("wrapper.sh", script)
        self.start_background_save()
        self.shell(f"srun --jobid={self.job} --overlap -N1 --nodelist=node2 sh -c 'kill -KILL $(cat launcher.node2)'")
        self.assert_ends("FAILED")
        self.assertIn("may have been cut off", self.read("out"))

    def test_job_is_requeued_if_a_node_dies_during_its_background_save(self):
        self.start_background_save()
        self.lose("node2")
        self.wait_for_requeue()

    def start_background_save(self):
        """Return once the run is done, and a process on node2 is writing."""
        self.write_script("save.sh", "for part in $(seq 50); do head -c 1M /dev/zero >>model; sleep 1; done")
        self.submit_template("-N2 --nodelist=node1,node2", "sh -c '[ $RANK = 0 ] || ./save.sh &'")
        self.wait_until(
            lambda: '"result": "done"' in self.shell(f"flodl-tw report --json --job {self.job}", check=False)
        )

    @full_only
    def test_later_launch_does_not_hide_a_failure(self):
        self.submit_template("-N1", f"sh -c '{EVALUATION} && touch evaluated; exit 42'")
        self.assert_ends("FAILED", 42)
        self.assertTrue((self.home / "evaluated").exists())

    @full_only
    def test_later_launch_does_not_hide_the_time_limit(self):
        self.submit_template("-N1")
        self.wait_for_events(1, "start")
        self.shell(f"srun --jobid={self.job} --overlap {EVALUATION}")
        self.shell(f"scancel --batch --signal=USR1 {self.job}")
        self.resume_after_requeue()
        self.assert_completes(1)

    @full_only
    def test_earlier_report_in_a_read_only_home_does_not_hide_a_failure(self):
        self.submit_template("-N1 --nodelist=node1")
        self.assert_completes(1)
        self.shell("srun --nodelist=node1 mount --bind --options ro .local .local")
        (self.home / "rank.py").write_text("raise SystemExit(42)")
        self.shell(f"scontrol requeue {self.job}")
        self.resume_after_requeue()
        self.assert_ends("FAILED", 42)
        (job,) = json.loads(self.shell("flodl-tw jobs --json"))["jobs"]
        self.assertEqual(job["result"], "done")

    @full_only
    def test_each_task_of_an_array_has_its_own_result(self):
        program = "sh -c '[ $SLURM_ARRAY_TASK_ID = 0 ] || { until [ -e crash ]; do sleep 1; done; exit 42; }'"
        self.submit_template("-N1 --array 0-1", program)
        self.wait_until(lambda: f"{self.job}_0:COMPLETED" in self.list_states())
        self.touch("crash")
        self.wait_until(lambda: self.list_states() == {f"{self.job}_0:COMPLETED", f"{self.job}_1:FAILED"})

    def list_states(self):
        return set(self.shell("squeue --array --states=all --noheader --format=%i:%T").split())


@unittest.skipUnless(RELEASE, "only a cluster with cgroups limits memory; run `make slurm SLURM=24.11`")
class MemoryLimitTests(SlurmTestCase):
    def configure_site(self):
        self.cluster.configure("SelectTypeParameters=CR_CPU_Memory")

    def test_job_completes_after_an_oom_kill(self):
        (self.home / "greedy.sh").write_text(
            f"[ $TORCHELASTIC_RESTART_COUNT != 0 ] || exec {GREEDY}\nexec python rank.py\n"
        )
        self.submit_template("-N1 --mem-per-gpu=500M", "sh greedy.sh")
        self.assert_completes(1)
        self.assertIn("oom_kill event", self.read("out"))

    def assert_oom_kill_fails(self, nodes, script):
        self.write_script("greedy.sh", script)
        self.submit_template(f"-N{nodes} --mem-per-gpu=500M", "./greedy.sh")
        self.assert_ends("FAILED")
        self.assertIn(f"killed a process on host 'node{nodes}' for lack of memory", self.read("out"))

    def test_job_fails_if_its_program_overlooks_an_oom_kill(self):
        self.assert_oom_kill_fails(1, f"{GREEDY} | cat")

    def test_earlier_restart_does_not_excuse_an_oom_kill(self):
        self.assert_oom_kill_fails(1, f"[ $TORCHELASTIC_RESTART_COUNT != 0 ] || exit 42\n{GREEDY} | cat")

    def test_earlier_oom_kill_does_not_excuse_one_on_another_node(self):
        first_round = f"[ $TORCHELASTIC_RESTART_COUNT != 0 ] || exec {GREEDY}"
        self.assert_oom_kill_fails(2, f"[ $(hostname) = node2 ] || exit 0\n{first_round}\n{GREEDY} | cat")

    def test_job_fails_if_a_background_save_on_another_node_runs_out_of_memory(self):
        self.assert_oom_kill_fails(2, f"[ $(hostname) = node2 ] || exit 0\n(sleep 5; {GREEDY}) &")


class PreemptionTestCase(SlurmTestCase):
    def resume_after_preemption(self, options="", program="python rank.py"):
        self.submit_template(f"-N1 --nodelist=node1 {options}", program)
        self.wait_for_events(1, "start")
        self.preempt()
        self.resume_after_requeue()
        self.wait_for_events(1, "start", requeues=1)

    def assert_completes_after(self, requeues):
        """Let the program finish after this many requeues, and check that it does not start again."""
        self.touch("finish")
        self.skip_delay_of_extra_run(requeues)
        self.assert_completes(1)
        self.assertEqual([event["requeues"] for event in self.find_events("start")], list(range(requeues + 1)))
        self.assert_no_files_left()

    def assert_no_files_left(self):
        self.assertEqual(list(self.home.glob(".preempted*")), [])


class PreemptedJobTests(PreemptionTestCase):
    def test_finished_job_trains_again_only_if_the_user_requeues_it(self):
        self.resume_after_preemption()
        self.assert_completes_after(1)
        self.assertEqual(SKIPPED in self.read("out"), self.has_extra_run())
        self.shell(f"scontrol requeue {self.job}")
        self.resume_after_requeue()
        self.wait_for_events(2, "done")

    @full_only
    def test_aborted_job_stays_ended(self):
        self.resume_after_preemption()
        self.shell(f"flodl-tw abort --job {self.job}")
        self.assert_ends("CANCELLED" if self.has_extra_run() else "FAILED")
        self.assertEqual(self.query_job()["Restarts"], "1")
        self.assertEqual(len(self.find_events("saved")), 2)
        self.assert_no_files_left()

    @full_only
    def test_failed_job_keeps_its_status(self):
        self.cluster.environ["FLODL_TW_FATAL_EXIT_CODES"] = "42"
        self.resume_after_preemption()
        self.touch("crash.0")
        self.skip_delay_of_extra_run(1)
        self.assert_ends("FAILED", 42)
        self.assertEqual(len(self.find_events("start")), 2)

    @full_only
    def test_job_resumes_after_the_time_limit(self):
        self.resume_after_preemption()
        self.shell(f"scancel --batch --signal=USR1 {self.job}")
        self.resume_after_requeue()
        self.assert_completes_after(2)

    @full_only
    def test_program_that_requeues_itself_and_exits_with_0_resumes(self):
        script = "python rank.py && [ $SLURM_RESTART_COUNT = 1 ] || exit 0\nscontrol requeue $SLURM_JOB_ID\n"
        (self.home / "requeue.sh").write_text(f"trap '' TERM\n{script}")
        self.resume_after_preemption(program="sh requeue.sh")
        self.touch("finish")
        self.resume_after_requeue()
        self.wait_for_events(1, "done", requeues=2)

    @full_only
    def test_finished_job_does_not_start_again_without_a_report(self):
        self.cluster.environ["XDG_STATE_HOME"] = "/sys/state"
        self.resume_after_preemption()
        self.assert_completes_after(1)

    @full_only
    def test_task_of_an_array_does_not_start_again(self):
        self.resume_after_preemption("--array 3")
        self.assert_completes_after(1)


@full_only
class ShortGraceTimeTests(PreemptionTestCase):
    def configure_site(self):
        self.cluster.configure("PartitionName=main Nodes=ALL Default=YES PriorityTier=1 GraceTime=2", "KillWait=90")

    def test_job_that_slurm_has_requeued_during_its_save_does_not_start_again(self):
        self.resume_after_preemption(program="python rank.py 45")
        self.assertEqual(len(self.find_events("saved")), 1)
        self.assert_completes_after(1)


@full_only
class NoGraceTimeTests(PreemptionTestCase):
    def configure_site(self):
        self.cluster.configure("PartitionName=main Nodes=ALL Default=YES PriorityTier=1")

    def test_finished_job_has_no_extra_run_and_leaves_no_file(self):
        self.resume_after_preemption()
        self.assert_completes(1)
        self.assertEqual(self.query_job()["Restarts"], "1")
        self.assert_no_files_left()


@full_only
class UserSignalTests(PreemptionTestCase):
    def configure_site(self):
        self.cluster.configure("SlurmctldParameters=preempt_send_user_signal")

    def test_preemption_that_looks_like_the_time_limit(self):
        self.resume_after_preemption()
        self.assertIn("job time limit reached", self.read("out"))
        self.assert_completes_after(1)

    def test_program_that_saves_and_exits_with_0_resumes(self):
        self.cluster.environ["FLODL_TW_FATAL_EXIT_CODES"] = "1"
        self.resume_after_preemption("--signal=USR1@180", "python saver.py")
        self.preempt()
        self.resume_after_requeue()
        self.wait_for_events(1, "start", requeues=2)
