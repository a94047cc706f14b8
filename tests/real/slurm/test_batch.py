"""``flodl-tw batch``: its options, its signals and the time limit."""

import re
import time

from tests.real.slurm.cases import SlurmTestCase
from tests.support.full import full_only


class OptionTests(SlurmTestCase):
    def test_one_task_for_each_gpu_is_refused(self):
        self.submit_template("-N2 --gpus-per-node=4 --ntasks-per-node=4 --cpus-per-task=4")
        self.assert_ends("FAILED", 2)
        self.assertIn("--ntasks-per-node=1", self.read("out"))
        self.assertEqual(self.find_events("start"), [])

    def test_variable_sets_the_restarts(self):
        self.cluster.environ["FLODL_TW_MAX_RESTARTS"] = "0"
        self.touch("crash.0")
        self.submit_template("-N1")
        self.assert_ends("FAILED", 42)
        self.assertEqual(len(self.find_events("start")), 1)

    def test_script_without_an_exported_environment_passes_on_its_own(self):
        exports = "".join(f"export {name}={text}\n" for name, text in self.cluster.environ.items())
        self.submit("-N2 --export=NONE", f"{exports}exec flodl-tw batch --nproc-per-node 2 -- python rank.py")
        self.assert_completes(4)

    @full_only
    def test_requeue_is_notified_as_a_restart_and_only_the_last_run_as_an_end(self):
        # The command must outlive the SIGTERM that follows the requeue.
        self.cluster.environ["FLODL_TW_NOTIFY"] = "sleep 2; (echo $FLODL_TW_EVENT; cat) >>notices"
        self.submit_template("-N2")
        self.wait_for_events(2, "start")
        self.shell(f"scancel --batch --signal=USR1 {self.job}")
        self.resume_after_requeue()
        self.assert_completes(2)
        notices = self.read("notices")
        self.assertEqual(re.findall(r"(?m)^\w+$", notices), ["restart", "end"])
        self.assertRegex(notices, "(?s)reached its time limit.*job succeeded")

    def test_token_is_in_no_argument_and_no_rank(self):
        self.cluster.environ["FLODL_JOIN_TOKEN"] = "ab" * 16
        self.submit_template("-N1 --nodelist=node1")
        (event,) = self.wait_for_events(1, "start")
        self.assertNotIn("FLODL_JOIN_TOKEN", event["environ"])
        processes = self.shell(f"srun --jobid={self.job} --overlap sh -c 'cat /proc/[0-9]*/cmdline'")
        self.assertIn("--rdzv-endpoint", processes)
        # The name of the cluster's cgroup looks like a token too.
        self.assertNotRegex(re.sub(r"/sys/fs/cgroup/[^\0]*", "", processes), "token|[0-9a-f]{32}")
        self.assert_completes(1)


class SignalTests(SlurmTestCase):
    def signal_everything(self, name, program):
        self.submit_template("-N2", program)
        self.wait_for_events(2, "start")
        self.shell(f"scancel --full --signal={name} {self.job}")

    def test_program_that_saves_and_exits_with_0_at_sigusr1_is_requeued(self):
        self.signal_everything("USR1", "env SLURM_RESTART_COUNT=1 python saver.py")
        self.wait_for_requeue()
        self.assertEqual(len(self.find_events("saved")), 2)

    def test_program_that_handles_only_sigterm_saves_at_sigusr1(self):
        (self.home / "train.py").write_text(self.read("rank.py").replace("SIGUSR1", "SIGUSR2"))
        self.signal_everything("USR1", "python train.py")
        self.wait_for_requeue()
        self.assertEqual(len(self.find_events("saved")), 2)

    def test_sigterm_to_every_step_saves_and_ends_the_job(self):
        self.signal_everything("TERM", "python rank.py 5")
        self.assert_ends("FAILED")
        self.assertEqual(len(self.find_events("saved")), 2)


class TimeLimitTests(SlurmTestCase):
    def start(self, save_secs=0):
        self.submit_template("-N1", f"python rank.py {save_secs}")
        self.wait_for_events(1, "start")

    def assert_saves_and_is_requeued(self):
        self.shell(f"scancel --batch --signal=USR1 {self.job}")
        self.wait_for_requeue()
        self.assertEqual(len(self.find_events("saved")), 1)

    def test_defaults_of_squeue_change_nothing(self):
        self.cluster.environ |= {"SQUEUE_PARTITION": "urgent", "SQUEUE_FORMAT2": "JobID", "SQUEUE_USERS": "nobody"}
        self.start()
        self.assert_saves_and_is_requeued()

    @full_only
    def test_save_of_two_minutes_is_kept(self):
        self.start(save_secs=120)
        self.assert_saves_and_is_requeued()

    @full_only
    def test_job_is_requeued_before_its_limit_while_a_rank_is_saving(self):
        self.start(save_secs=600)
        self.shell(f"scontrol update job {self.job} timelimit=2")
        self.wait_for_requeue()
        self.assertEqual(self.find_events("saved"), [])

    @full_only
    def test_brief_job_trains_and_is_not_requeued(self):
        self.submit_template("-N1 --time=3")
        self.wait_until(lambda: "ignoring SIGUSR1" in self.read("out"))
        time.sleep(5)
        self.assert_completes(1)
        self.assertEqual(self.query_job()["Restarts"], "0")

    def test_template_of_0_12_3_saves_and_resumes(self):
        self._sbatch("-N2 --gpus-per-node=1 train-0.12.3.sbatch python rank.py")
        self.wait_for_events(2, "start")
        self.shell(f"scancel --batch --signal=USR1 {self.job}")
        self.resume_after_requeue()
        self.assert_completes(2)
        self.assertEqual(len(self.find_events("saved")), 2)
