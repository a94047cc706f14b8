"""``deploy/slurm/train.sbatch``: when it requeues the job, and when it must not."""

from tests.real.slurm.cases import SlurmTestCase
from tests.support.full import full_only


class TemplateTests(SlurmTestCase):
    def start(self, nodes, save_secs=0):
        self.submit_template(f"-N{nodes}", f"python rank.py {save_secs}")
        self.wait_for_events(nodes, "start")

    def list_surviving_ranks(self):
        return self.cluster.list_rank_states("node2") + self.cluster.list_rank_states("node3")

    def test_job_is_requeued_if_the_first_node_dies(self):
        self.start(3)
        self.cluster.crash("node1")
        self.wait_until(lambda: self.list_surviving_ranks() == ["T", "T"])
        self.cluster.mark_down("node1")
        self.resume_after_requeue()
        self.assert_completes(3)

    @full_only
    def test_job_is_requeued_if_the_other_nodes_have_given_up_on_the_first(self):
        self.cluster.environ["FLODL_TW_OUTAGE_TIMEOUT"] = "25"
        self.start(3)
        self.cluster.crash("node1")
        self.wait_until(lambda: self.list_surviving_ranks() == ["T", "T"])
        self.wait_until(lambda: not self.list_surviving_ranks())
        self.assertEqual(self.find_events("SIGTERM"), [])
        self.cluster.mark_down("node1")
        self.resume_after_requeue()
        self.assert_completes(3)

    def test_ranks_see_the_name_of_the_job(self):
        self.submit_template("-N1 --job-name=sweep-3")
        (event,) = self.wait_for_events(1, "start")
        self.assertEqual(event["environ"]["SLURM_JOB_NAME"], "sweep-3")

    def test_crashed_rank_restarts(self):
        self.start(2)
        self.touch("crash.1")
        self.wait_for_events(2, "start", round=1)
        self.assert_completes(2)

    def test_scancel_saves_and_cancels(self):
        self.start(2, save_secs=2)
        self.shell(f"scancel {self.job}")
        self.assert_ends("CANCELLED")
        self.assertEqual(len(self.find_events("saved")), 2)
        self.assertEqual(self.read("out").count("has saved"), 2)
        self.assertIn("job interrupted", self.read("out"))

    @full_only
    def test_sigterm_to_the_script_alone_saves_and_ends_the_job(self):
        self.start(1)
        self.shell(f"scancel --batch --signal=TERM {self.job}")
        self.assert_ends("FAILED")
        self.assertEqual(self.query_job()["ExitCode"], "0:15")
        self.assertEqual(len(self.find_events("saved")), 1)

    @full_only
    def test_job_is_requeued_if_the_first_node_dies_after_another(self):
        self.cluster.environ["FLODL_TW_MIN_NODES"] = "2"
        self.start(3)
        self.cluster.crash("node2")
        self.cluster.mark_down("node2")
        self.wait_for_events(2, "start", round=1)
        self.cluster.crash("node1")
        self.cluster.mark_down("node1")
        self.wait_until(lambda: self.query_job()["JobState"] == "PENDING")

    @full_only
    def test_only_the_array_task_that_is_out_of_time_is_requeued(self):
        self.submit_template("-N1 --array 0-1")
        self.wait_for_events(2, "start")
        self.shell(f"scancel --batch --signal=USR1 {self.job}_1")
        states = {f"{self.job}_0:RUNNING", f"{self.job}_1:PENDING"}
        self.wait_until(lambda: set(self.shell("squeue --array --noheader --format=%i:%T").split()) == states)

    @full_only
    def test_scancel_during_a_preemption_saves_and_cancels(self):
        self.start(2, save_secs=8)
        self.preempt()
        self.wait_for_events(2, "SIGTERM")
        self.shell(f"scancel {self.job}")
        self.assert_ends("CANCELLED")
        self.assertEqual(len(self.find_events("saved")), 2)

    @full_only
    def test_failure_after_an_earlier_preemption_is_not_requeued(self):
        self.start(1)
        self.preempt()
        (self.home / "rank.py").write_text("raise SystemExit(42)")
        self.resume_after_requeue()
        self.skip_delay_of_extra_run(1)
        self.assert_ends("FAILED", 42)

    @full_only
    def test_scontrol_requeue_saves_and_resumes(self):
        self.start(2, save_secs=2)
        self.shell(f"scontrol requeue {self.job}")
        self.resume_after_requeue()
        self.assert_completes(2)
        self.assertEqual((len(self.find_events("saved")), len(self.find_events("SIGTERM"))), (2, 2))

    @full_only
    def test_single_node_is_requeued_at_the_time_limit(self):
        self.start(1)
        self.shell(f"scancel --batch --signal=USR1 {self.job}")
        self.resume_after_requeue()
        self.assert_completes(1)
        self.assertEqual(len(self.find_events("saved")), 1)

    @full_only
    def test_every_gpu_gets_a_rank(self):
        self.submit_template("--gpus-per-node=8")
        self.assert_completes(32)


@full_only
class SlurmdTimeoutTests(SlurmTestCase):
    slurmd_timeout = 30

    def test_job_is_requeued_once_slurm_misses_the_first_node(self):
        self.submit_template("-N3")
        self.wait_for_events(3, "start")
        self.cluster.crash("node1")
        self.resume_after_requeue()
        self.assert_completes(3)
