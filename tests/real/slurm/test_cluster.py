"""The running cluster is the one that was asked for."""

import re

from tests.real.slurm.cases import SlurmTestCase
from tests.real.slurm.cluster import NODES, RELEASE


class ClusterTests(SlurmTestCase):
    def test_release_and_process_tracker(self):
        release = RELEASE or self.cluster.read_version().rpartition(".")[0]
        config = self.shell("scontrol show config")
        self.assertEqual(re.findall(r"SLURM_VERSION *= (\d+\.\d+)", config), [release])
        self.assertEqual(re.findall(r" Version=(\d+\.\d+)", self.shell("scontrol show nodes")), [release] * len(NODES))

        tracker = "proctrack/cgroup" if RELEASE else "proctrack/linuxproc"
        self.assertEqual(re.findall(r"ProctrackType *= (\S+)", config), [tracker])
        is_in_step_cgroup = bool(re.search(r"freezer:/slurm.*/step_0", self.shell("srun cat /proc/self/cgroup")))
        self.assertEqual(is_in_step_cgroup, bool(RELEASE))

    def test_cluster_stops_with_a_suspended_job(self):
        self.submit("-N1", "srun flodl-tw launch rank.py")
        self.wait_for_events(1, "start")
        self.shell(f"scontrol suspend {self.job}")
        if RELEASE:
            states = self.cluster.cgroups["freezer"].rglob
            self.wait_until(lambda: any(path.read_text() == "FROZEN\n" for path in states("freezer.state")))
        self.cluster.stop()
        self.assertEqual([path for path in self.cluster.cgroups.values() if path.exists()], [])
