"""``flodl-tw launch`` under ``srun``: ordinary jobs, their environment, signals and queries."""

import re

from tests.real.slurm.cases import C10D, SlurmTestCase
from tests.support.full import full_only


class LaunchTests(SlurmTestCase):
    def test_job_exits_with_the_failed_ranks_status(self):
        self.submit("-N2 --gpus-per-node 2", "srun flodl-tw launch rank.py")
        self.wait_for_events(4, "start", world_size=4)
        self.touch("crash.3")
        self.assert_ends("FAILED", 42)
        self.assertIn("bad batch", self.read("out"))

    def test_tasks_on_one_node_use_distinct_gpus(self):
        for option, ranks in (("--gpus-per-node 2", 1), ("--gpus-per-task 2", 2)):
            self.submit(f"-N2 --ntasks-per-node 2 {option}", f"srun flodl-tw launch --nproc-per-node {ranks} rank.py")
            self.assert_completes(4 * ranks)
            environs = [event["environ"] for event in self.find_events("start")]
            used = {
                (e["SLURMD_NODENAME"], e["CUDA_VISIBLE_DEVICES"].split(",")[int(e["LOCAL_RANK"])]) for e in environs
            }
            self.assertEqual(len(used), 4 * ranks, used)

    def test_missing_srun_gets_a_hint(self):
        for nodes in (1, 2):
            self.submit(f"-N{nodes}", "flodl-tw launch rank.py")
            self.assert_completes(1)
            self.assertEqual("srun" in self.read("out"), nodes > 1)

    def test_login_node_finds_a_job_by_its_id(self):
        for nodes in (1, 2):
            self.submit(f"-N{nodes} --nodelist node1", "srun flodl-tw launch rank.py")
            self.wait_for_events(nodes, "start")
            self.wait_until(lambda count=nodes: self.read("out").count("job ID: ") == count)
            for command, text in (("status", "joined"), ("stacks", "rank.py"), ("logs --rank 0", "0 is training")):
                self.assertIn(text, self.shell(f"flodl-tw {command} --job {self.job}"))
            endpoint = "node1:" + re.findall(r"dashboard: http://.*:(\d+)", self.read("out"))[-1]
            self.assertIn("token", self.shell(f"! HOME=/run/tmp flodl-tw stacks {endpoint} 2>&1"))

    @full_only
    def test_ranks_get_one_sigterm(self):
        for command in ("scancel", "scontrol requeue") * 3:
            self.submit("-N4", "srun flodl-tw launch --max-restarts 3 rank.py 2")
            self.wait_for_events(4, "start")
            self.shell(f"{command} {self.job}")
            self.wait_for_events(4, "saved")
            self.assertEqual(len(self.find_events("SIGTERM")), 4)
            self.shell(f"scancel {self.job}")
            self.assert_ends("CANCELLED")

    @full_only
    def test_program_under_a_shell_gets_one_sigterm(self):
        self.submit("-N1", "srun flodl-tw launch --no-python bash -c 'python rank.py 3; exit'")
        self.wait_for_events(1, "start")
        self.shell(f"scancel {self.job}")
        self.wait_for_events(1, "saved")
        self.assertEqual(len(self.find_events("SIGTERM")), 1)

    @full_only
    def test_ranks_get_one_sigusr1_and_continue(self):
        self.submit("-N2 --time 10 --signal USR1@180", "srun flodl-tw launch rank.py")
        self.wait_for_events(2, "start")
        self.shell(f"scontrol update job {self.job} timelimit=3")
        self.wait_for_events(2, "SIGUSR1")
        self.touch("finish")
        # The ranks finish too soon after the signal for their exit code to prove that.
        self.assert_ends("FAILED", 138)
        self.assertEqual(len(self.find_events("done")), 2)
        self.assertEqual(len(self.find_events("SIGUSR1")), 2)

    @full_only
    def test_job_survives_suspension(self):
        self.submit("-N2", "srun flodl-tw launch rank.py")
        self.wait_for_events(2, "start")
        self.shell(f"scontrol suspend {self.job}; sleep 45; scontrol resume {self.job}; sleep 5")
        self.assert_completes(2)

    @full_only
    def test_array_tasks_share_nodes(self):
        self.submit("-N2 --nodelist node[1-2] --array 0-2", "srun flodl-tw launch rank.py")
        ports = {event["environ"]["MASTER_PORT"] for event in self.wait_for_events(6, "start", world_size=2)}
        self.assertEqual(len(ports), 3)

    @full_only
    def test_jobs_with_one_port_take_turns(self):
        self.submit("-N2 --nodelist node[1-2] --array 0-1", f"srun flodl-tw launch --nnodes 2 {C10D} rank.py")
        self.wait_until(lambda: "serves a job with another" in self.read("out"))
        self.touch("finish")
        ranks = {(event["environ"]["SLURM_JOB_ID"], event["rank"]) for event in self.wait_for_events(4, "start")}
        self.assertEqual(len(ranks), 4)


class PublicAddressTests(SlurmTestCase):
    subnet = "198.51.100"

    def test_job_needs_no_setup_and_admits_no_host_without_its_token(self):
        self.submit("-N2", f"srun --label flodl-tw launch --nnodes 2 {C10D} rank.py")
        self.wait_for_events(2, "start")
        join = "HOME=/run/tmp flodl-tw join node1:29500 --nproc 1 -- true"
        self.assertRegex(self.shell(f"{join} 2>&1; echo $?"), r"(?s)--token-file.*\n2$")
        self.assert_completes(2)
        self.assertNotIn("--tls", self.read("out"))
        self.submit_template("-N2")
        self.assert_completes(2)
