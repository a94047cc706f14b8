"""The queries and actions of a batch job, and its watchdog."""

import math
import unittest
from unittest import mock

from flodl_tw.batch.slurm_job import JobState, SlurmError, SlurmJob
from flodl_tw.batch.watchdog import watch
from tests.unit.batch.slurm import ENVIRON, FakeJob


class SlurmJobTests(unittest.TestCase):
    def test_output_of_squeue(self):
        for line, state in (
            ("RUNNING|2|N/A|1-00:00:00|1:02:03|n[1-2]\n", JobState(True, 2, False, 86400, 3723, "n[1-2]")),
            ("COMPLETING|1|2027-01-01T00:00:00|3:00|INVALID|n1", JobState(False, 1, True, 180, 0, "n1")),
            ("SIGNALING|1|N/A|UNLIMITED|UNLIMITED|n1", JobState(True, 1, False, math.inf, math.inf, "n1")),
        ):
            self.assertEqual(JobState.parse(line), state)

    def test_each_call_has_four_attempts(self):
        for program in ("squeue", "scontrol"):
            job = FakeJob()
            job.failures[program] = 4
            self.assertRaises(SlurmError, job.requeue)
            job.failures[program] = 3
            job.requeue()
            self.assertEqual(job.requeues, 1)

    def test_job_that_is_cancelled_between_attempts_is_not_requeued(self):
        job = FakeJob()
        job.failures["scontrol"] = 1
        job.on_retry = job.cancel
        job.requeue()
        self.assertEqual(job.requeues, 0)

    def test_task_of_an_array_names_only_itself(self):
        job = FakeJob({**ENVIRON, "SLURM_ARRAY_JOB_ID": "7", "SLURM_ARRAY_TASK_ID": "0"})
        self.assertEqual([job.has_step_ended(step) for step in ("7.1", "7.10")], [False, True])
        job.requeue()
        job.cancel()
        for call in job.calls:
            self.assertRegex(call, r"\b7_0\b")

    def test_defaults_of_the_user_are_hidden_from_slurm(self):
        defaults = dict.fromkeys(("SQUEUE_PARTITION", "SCANCEL_STATE", "SLURM_TIME_FORMAT", "SLURM_CLUSTERS"), "x")
        with mock.patch("subprocess.run", return_value=mock.Mock(returncode=0, stdout="")) as run:
            SlurmJob({**ENVIRON, **defaults}).read()
        self.assertEqual(run.call_args.kwargs["env"], ENVIRON)


class WatchdogTests(unittest.TestCase):
    def test_job_is_requeued_only_without_its_first_node(self):
        job = FakeJob()
        turns = [["node1", "node2", "node3"], ["node1", "node3"], ["node3"]]
        sleeps = []

        def sleep(secs):
            sleeps.append(secs)
            job.hosts = turns.pop(0)

        watch(job, "node1", 2, 3, sleep)
        self.assertEqual((sleeps, job.requeues), ([40, 60, 60], 1))
