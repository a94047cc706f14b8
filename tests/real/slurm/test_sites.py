"""The template and the guide's commands, with settings that many clusters have."""

import re
import shutil

from tests.real.slurm.cases import SlurmTestCase
from tests.support.full import full_only
from tests.support.repository import ROOT

# The last node joins only after srun has seen the unhealthy one exit, so the job cannot finish before that.
HEALTH_CHECK = """#!/bin/sh
case $(hostname) in
    node2) exit 1 ;;
    node3) until grep -q "task 1: Exited" out; do sleep 1; done ;;
esac
"""


class TwoSocketTests(SlurmTestCase):
    """Each socket has four of a node's GPUs, and another job holds the second socket's cores."""

    def configure_site(self):
        self.cluster.configure(
            "NodeName=node[1-4] Sockets=2 CoresPerSocket=32 RealMemory=512000 Gres=gpu:8",
            "SelectTypeParameters=CR_Core_Memory,CR_CORE_DEFAULT_DIST_BLOCK",
            "DefMemPerCPU=100",
        )
        (self.cluster.directory / "gres.conf").write_text(
            "Name=gpu File=/run/gpu[0-3] Cores=0-31 Flags=nvidia_gpu_env\n"
            "Name=gpu File=/run/gpu[4-7] Cores=32-63 Flags=nvidia_gpu_env\n"
        )

    def occupy_second_sockets(self):
        sbatch = "sbatch --parsable -N4 --cpus-per-task=32 --output=/dev/null --wrap='sleep 600'"
        first, second = self.shell(sbatch), self.shell(sbatch)
        self.wait_until(lambda: self.shell(f"scontrol --details show job {second}").count("CPU_IDs=32-63"))
        self.shell(f"scancel {first}")

    def test_every_gpu_of_one_node_gets_a_rank(self):
        self.occupy_second_sockets()
        self.submit_template("-N1 --gpus-per-node=8")
        self.assert_completes(8)

    @full_only
    def test_other_steps_run_beside_the_training(self):
        self.occupy_second_sockets()
        self.submit_template("-N2 --gpus-per-node=8")
        self.wait_for_events(16, "start", world_size=16)
        self.wait_until(lambda: "Name=watchdog" in self.shell(f"scontrol show step {self.job}"))
        self.assertIn("Fake GPU", self.shell(f"srun --jobid {self.job} --overlap nvidia-smi"))
        self.assert_completes(16)


class KillOnBadExitTests(SlurmTestCase):
    def configure_site(self):
        self.cluster.configure("KillOnBadExit=1", "KillWait=3")

    def read_command_for_spares(self):
        """Return the guide's command, for three nodes instead of five."""
        guide = (ROOT / "docs/slurm.md").read_text().replace("\\\n", " ")
        (command,) = re.findall(r"(?m)^    (srun .*--health-check.*)", guide)
        return command.replace("--nodes 5", "--nodes 3").replace("--nnodes 4", "--nnodes 2")

    def test_spare_replaces_an_unhealthy_node(self):
        shutil.copy(self.home / "rank.py", self.home / "train.py")
        (self.home / "check.sh").write_text(HEALTH_CHECK)
        (self.home / "check.sh").chmod(0o755)
        self.submit("-N3", self.read_command_for_spares())
        self.touch("finish")
        # srun reports the highest exit status, which is the unhealthy node's.
        self.assert_ends("FAILED")
        self.assertEqual({event["host"] for event in self.find_events("done")}, {"node1", "node3"})

    @full_only
    def test_save_outlasts_the_first_launcher_only_with_the_guides_option(self):
        program = "--no-python sh -c 'exec python rank.py $((RANK == 0 ? 15 : 0))'"
        for option, saves in (("--kill-on-bad-exit=0", 2), ("", 1)):
            self.submit("-N2", f"srun {option} flodl-tw launch {program}")
            self.wait_for_events(2, "start")
            self.shell(f"flodl-tw abort --job {self.job}")
            self.assert_ends("FAILED")
            self.assertEqual(len(self.find_events("saved")), saves)
