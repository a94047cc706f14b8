"""What ``batch`` does about missing nodes and failures, with and without ``--min-nodes``."""

import json
import shutil
import sys
import time
from pathlib import Path

from tests.real.slurm.cases import SlurmTestCase
from tests.support.console_blocks import read_recipe
from tests.support.full import full_only
from tests.support.repository import ROOT
from tools import framework_env

WARNING = "may not save"


class RequeueTestCase(SlurmTestCase):
    def disconnect(self, node, secs, meanwhile=lambda: None):
        # A detached port would otherwise answer ARP for the bridge's address, and then accept the node's packets.
        self.shell(f"ip link set {node} arp off nomaster")
        meanwhile()
        time.sleep(secs)
        self.shell(f"ip link set {node} master br0")

    def assert_not_requeued(self):
        self.wait_until(lambda: self.query_job()["JobState"] in ("PENDING", "FAILED", "COMPLETED"))
        self.assertEqual(self.query_job()["Restarts"], "0")


class AllNodesTests(RequeueTestCase):
    def test_trainer_has_the_weights_of_an_undisturbed_run_after_a_node_dies(self):
        self.cluster.environ["FLODL_TW_AUTO_RESUME"] = "1"
        shutil.copy(ROOT / "tests/real/resume/programs/unaware.py", self.home)
        program = f"{framework_env.DIRECTORY}/bin/python {self.home}/unaware.py"
        case = json.dumps({"folds": ["saves"], "faults": [["step", 13, 1, "hang"]]})
        self.cluster.environ |= {"CASE": case, "HF_HUB_OFFLINE": "1", "FLODL_TW_OUTAGE_TIMEOUT": "25"}
        self.submit_template("-N2", program)
        self.wait_until(lambda: "13" in self.read("steps") and list(self.home.glob("fault-*")))
        self.lose("node2")
        self.resume_after_requeue()
        self.assert_ends("COMPLETED", 0)
        self.assertEqual(list(map(int, self.read("steps").split())), [*range(1, 14), *range(11, 23)])
        self.assertNotRegex(self.read("out"), f"{WARNING}|global batch")
        launch = "CASE={} FLODL_TW_AUTO_RESUME=0 flodl-tw launch --nproc-per-node 2 --no-python"
        self.shell(f"mkdir undisturbed && cd undisturbed && {launch} {program}")
        self.assertEqual(self.read("model-0"), (self.home / "undisturbed/model-0").read_text())

    @full_only
    def test_job_is_requeued_after_a_node_dies_and_never_shrinks(self):
        self.cluster.environ["FLODL_TW_OUTAGE_TIMEOUT"] = "25"
        self.submit_template("-N2")
        self.wait_for_events(2, "start")
        self.lose("node2")
        self.resume_after_requeue()
        self.assert_completes(2)
        self.assertEqual({event["world_size"] for event in self.find_events("start")}, {2})

    @full_only
    def test_job_waits_for_a_late_node(self):
        self.cluster.environ["SLURM_TASK_PROLOG"] = self.write_script("prolog", "[ $(hostname) != node2 ] || sleep 75")
        self.submit_template("-N2")
        self.assert_completes(2)

    def finish_during_an_outage(self, secs):
        """Let the second node's rank finish before an outage, and the first node's during it."""
        self.cluster.environ["FLODL_TW_OUTAGE_TIMEOUT"] = "25"
        self.submit_template("-N2", "sh -c '[ $RANK = 1 ] || exec python rank.py'")
        self.wait_for_events(1, "start")
        time.sleep(5)
        self.disconnect("node2", secs, meanwhile=lambda: self.touch("finish"))
        self.assert_ends("COMPLETED", 0)
        self.assertEqual(len(self.find_events("start")), 1)

    @full_only
    def test_finished_job_completes_although_a_node_has_missed_the_result(self):
        self.finish_during_an_outage(70)

    @full_only
    def test_finished_job_completes_although_srun_has_missed_the_exit_of_a_task(self):
        self.finish_during_an_outage(200)

    @full_only
    def test_job_survives_an_outage_of_60_s(self):
        self.submit_template("-N2")
        self.wait_for_events(2, "start")
        self.disconnect("node2", 60)
        self.wait_until(lambda: "node2 is responding again" in self.read("out"))
        self.assert_completes(2)
        self.assertEqual(len(self.find_events("start")), 2)

    @full_only
    def test_job_is_requeued_if_it_fails_before_slurm_removes_the_node(self):
        self.submit_template("-N2", "sh -c 'echo $PPID >launcher.$RANK; exec python rank.py'")
        self.wait_for_events(2, "start")
        self.shell(f"srun --jobid={self.job} --overlap -N1 --nodelist=node2 sh -c 'kill $(cat launcher.1)'")
        self.wait_until(lambda: "for Slurm to remove" in self.read("out"))
        self.lose("node2")
        self.resume_after_requeue()
        self.assert_completes(2)

    @full_only
    def test_job_is_requeued_although_srun_has_missed_the_exit_of_a_task(self):
        self.cluster.environ["FLODL_TW_OUTAGE_TIMEOUT"] = "25"
        self.submit_template("-N2")
        self.wait_for_events(2, "start")
        self.disconnect("node2", 200)
        self.wait_until(lambda: "for Slurm to remove" in self.read("out"))
        self.lose("node2")
        self.resume_after_requeue()
        self.assert_completes(2)

    def test_abort_after_a_lost_node_is_not_requeued(self):
        self.submit_template("-N2")
        self.wait_for_events(2, "start")
        self.lose("node2")
        self.shell(f"flodl-tw abort --job {self.job}")
        self.assert_not_requeued()
        self.assert_ends("FAILED")


class ElasticTests(RequeueTestCase):
    def shrink(self):
        self.cluster.environ["FLODL_TW_MIN_NODES"] = "1"
        self.submit_template("-N2")
        self.wait_for_events(2, "start")
        self.lose("node2")
        self.wait_for_events(1, "start", round=1)

    @full_only
    def test_program_that_keeps_failing_after_a_lost_node_is_requeued_once(self):
        self.shrink()
        (self.home / "rank.py").write_text("raise SystemExit(42)")
        self.touch("crash.0")
        self.resume_after_requeue()
        self.assert_ends("FAILED", 42)
        self.assertEqual(self.query_job()["Restarts"], "1")

    @full_only
    def test_signal_after_a_lost_node_is_not_requeued(self):
        self.shrink()
        (event,) = self.find_events("start", round=1)
        # On Slurm 24.11, scancel fails because it cannot reach the dead node, but it signals the other.
        self.shell(f"scancel --signal=TERM {self.job}.{event['environ']['SLURM_STEP_ID']}", check=False)
        self.assert_not_requeued()
        self.assertIn("job interrupted", self.read("out"))

    @full_only
    def test_job_that_finishes_without_an_unhealthy_node_is_not_requeued(self):
        self.cluster.environ |= {"FLODL_TW_MIN_NODES": "1", "FLODL_TW_HEALTH_CHECK": "[ $(hostname) != node2 ]"}
        self.submit_template("-N2")
        self.wait_for_events(1, "start")
        self.lose("node2")
        self.touch("finish")
        self.assert_not_requeued()
        self.assert_completes(1)


class GuideTests(RequeueTestCase):
    def test_program_that_always_fails_ends_with_a_mail(self):
        (self.home / "train.py").write_text("raise SystemExit(42)")
        shutil.copy(ROOT / "deploy/slurm/train.sbatch", self.home)
        self.cluster.environ |= {"SBATCH_OUTPUT": "out", "SBATCH_GPUS_PER_NODE": "1"}
        recipe = read_recipe("docs/slurm.md", "--mail-type").replace("=FAIL", "=FAIL --mail-user=you@example.org")
        self.job = int(self.shell(recipe).split()[-1])
        self.assert_not_requeued()
        self.assert_ends("FAILED", 42)
        self.wait_until(lambda: self.read("mailbox"))
        self.assertRegex(self.read("mailbox"), "Failed.* you@example.org")
        self.assertNotIn(WARNING, self.read("out"))

    @full_only
    def test_own_script_with_exec_srun_keeps_the_output_of_the_save(self):
        self.submit("-N2", "exec srun flodl-tw launch rank.py 3")
        self.wait_for_events(2, "start")
        self.shell(f"scancel {self.job}")
        self.assert_ends("CANCELLED")
        self.assertEqual(self.read("out").count("has saved"), 2)

    def test_own_script_is_warned_unless_it_has_exec_or_srun(self):
        (self.home / ".venv").symlink_to(Path(sys.prefix))
        shutil.copy(self.home / "rank.py", self.home / "train.py")
        for start, warnings in (("exec", 0), ("srun", 0), ("", 1)):
            self.submit("-N1", read_recipe("docs/stopping.md", "exec").replace("exec", start))
            self.wait_for_events(2, "start")
            self.assertEqual(self.read("out").count(WARNING), warnings)
            self.shell(f"scancel {self.job}")
            self.assert_ends("CANCELLED")
            if not warnings:
                self.assertEqual(len(self.find_events("saved")), 2)
