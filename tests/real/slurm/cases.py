"""The base class of tests on a real Slurm.

They run only if SLURM_TESTS is 1, for the machine's Slurm, or names a release in ``releases.py``. FULL=1 adds the slow
ones.
"""

import json
import os
import re
import shutil
import tempfile
import time
import unittest
from pathlib import Path

from tests.real.slurm.cluster import SELECTION, TIMEOUT, Cluster
from tests.support.repository import ROOT
from tools.torch_env import NEWEST, python_with

C10D = "--rdzv-backend c10d --rdzv-endpoint node1:29500 --rdzv-id $SLURM_JOB_ID"
FINAL_STATES = ("COMPLETED", "FAILED", "CANCELLED", "TIMEOUT", "NODE_FAIL", "PREEMPTED")
"""A running job also passes through brief states, such as SIGNALING and RESIZING."""


@unittest.skipUnless(SELECTION, "run `make slurm` to test on a real Slurm")
class SlurmTestCase(unittest.TestCase):
    """Each test has its own cluster. ``TIMEOUT`` is below the join timeout, so a job that waits for that fails."""

    subnet = "10.77.0"
    slurmd_timeout = 300

    def setUp(self):
        self.assertEqual(os.geteuid(), 0, "the Slurm tests need root")
        directory = Path(self.enterContext(tempfile.TemporaryDirectory(prefix="slurm-", dir="/tmp")))
        self.cluster = Cluster(directory, self.subnet, self.slurmd_timeout)
        self.assertEqual(self.cluster.find_missing_tools(), [], "see the comment on `slurm` in the Makefile")
        self.home, self.shell = self.cluster.home, self.cluster.run
        self.addCleanup(self.cluster.stop)
        self.addCleanup(self._print_logs)
        self.configure_site()
        self.cluster.start()
        self.wait_until(lambda: self.shell("sinfo --noheader --format=%t", check=False) == "idle")

    def configure_site(self):
        """Change the cluster's settings before it starts."""

    def _print_logs(self):
        print(*self.read("../login.log").splitlines()[-30:], self.read("out"), sep="\n")

    def use_torch(self):
        """Run the ranks in a Python that has torch, and return its path."""
        python = python_with(NEWEST)
        self.assertIsNotNone(python, f"torch {NEWEST} is not installed; run `make torch-env`")
        self.cluster.environ["PYTHON_EXEC"] = str(python)
        return python

    def wait_until(self, condition):
        deadline = time.monotonic() + TIMEOUT
        while not condition():
            self.assertLess(time.monotonic(), deadline, "timed out")
            time.sleep(0.5)

    def read(self, name):
        return (self.home / name).read_text() if (self.home / name).exists() else ""

    def touch(self, name):
        (self.home / name).touch()

    def write_script(self, name, text):
        """Create a shell script in the home directory, and return its path."""
        path = self.home / name
        path.write_text(f"#!/bin/sh\n{text}\n")
        path.chmod(0o755)
        return str(path)

    def submit(self, options, script):
        (self.home / "job.sh").write_text(f"#!/bin/bash\n{script}\n")
        self._sbatch(f"{options} job.sh")

    def submit_template(self, options, program="python rank.py"):
        shutil.copy(ROOT / "deploy/slurm/train.sbatch", self.home)
        self._sbatch(f"--gpus-per-node=1 {options} train.sbatch {program}")

    def _sbatch(self, arguments):
        (self.home / "events").unlink(missing_ok=True)
        self.job = int(self.shell(f"sbatch --parsable --output=out --open-mode=append {arguments}"))

    def find_events(self, name, **fields):
        """Return the matching events that the ranks of the latest job have recorded."""
        events = map(json.loads, self.read("events").split("\n")[:-1])
        return [event for event in events if {"name": name, **fields}.items() <= event.items()]

    def wait_for_events(self, count, name, **fields):
        self.wait_until(lambda: len(self.find_events(name, **fields)) >= count)
        return self.find_events(name, **fields)

    def query_job(self):
        return dict(re.findall(r"(\w+)=(\S*)", self.shell(f"scontrol show job {self.job}")))

    def has_ended(self):
        return self.query_job()["JobState"] in FINAL_STATES

    def assert_ends(self, state, status=None):
        self.wait_until(self.has_ended)
        job = self.query_job()
        self.assertEqual(job["JobState"], state)
        if status is not None:
            self.assertEqual(job["ExitCode"], f"{status}:0")

    def assert_completes(self, world_size):
        """Let the ranks finish, and check that one world of this size did."""
        self.touch("finish")
        self.assert_ends("COMPLETED", 0)
        finished = sorted((event["rank"], event["world_size"]) for event in self.find_events("done"))
        self.assertEqual(finished, [(rank, world_size) for rank in range(world_size)])

    def lose(self, node):
        self.cluster.crash(node)
        self.cluster.mark_down(node)

    def preempt(self):
        """Submit a short job of higher priority that needs the first node."""
        self.shell("sbatch --partition=urgent --nodelist=node1 --exclusive --output=/dev/null --wrap=true")

    def wait_for_requeue(self):
        self.wait_until(lambda: self.query_job()["JobState"] in ("PENDING", *FINAL_STATES))
        self.assertEqual(self.query_job()["JobState"], "PENDING")

    def resume_after_requeue(self):
        """Wait until the job is requeued, and skip the two minutes for which Slurm would delay it."""
        self.wait_for_requeue()
        self.wait_until(lambda: not self.shell("squeue --noheader --partition=urgent"))
        # A node rejects a credential from the same second in which it revoked the previous one.
        time.sleep(2)
        self.shell(f"scontrol update job {self.job} starttime=now timelimit=60")

    def has_extra_run(self):
        """Return whether this Slurm starts a job once more at its end, if it was ever preempted with GraceTime."""
        version = tuple(map(int, self.cluster.read_version().split(".")))
        return (24, 5) <= version < (26, 5, 5)

    def skip_delay_of_extra_run(self, requeues):
        """Let that extra run start at once. ``requeues`` is the job's count in its last real run."""
        if self.has_extra_run():
            self.wait_until(lambda: int(self.query_job()["Restarts"]) > requeues)
            self.resume_after_requeue()
