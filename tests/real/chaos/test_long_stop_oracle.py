"""The checks of a job without ``--stop-grace``, on written records. These tests start no process."""

import tempfile
import unittest

from tests.real.chaos.job import Job
from tests.real.chaos.long_stop import Trace
from tests.real.chaos.long_stop_oracle import check_long_stop
from tests.real.chaos.plan import Behavior, LongStop, Options


class LongStopOracleTests(unittest.TestCase):
    """The job has failover, and the fault occurs at time 100."""

    def setUp(self):
        directory = tempfile.TemporaryDirectory()
        self.addCleanup(directory.cleanup)
        self.job = Job(directory.name, Options(stop_grace=None, resume_timeout=15), Behavior())
        self.record("started", 50)

    def record(self, event, time, world="first"):
        with open(self.job.directory / "records", "a") as file:
            file.write(f"{time} a {world} {event} 0 1 1234\n")

    def check(self, cause, fate):
        trace = Trace(self.job.read_records()[0], began_at=100, ended_at=300, is_cut_short=False)
        violations, _ = check_long_stop(self.job, LongStop(cause, fate), trace)
        return [line.partition(":")[0] for line in violations]

    def test_save_must_outlast_its_agent_but_not_its_power(self):
        self.assertEqual(self.check("restart", "kill"), ["save"])
        self.assertEqual(self.check("restart", "power"), [])
        self.record("saved", 190)
        self.assertEqual(self.check("restart", "kill"), [])

    def test_only_a_departure_justifies_a_wait_of_two_minutes(self):
        self.record("started", 240, "second")
        self.assertEqual(self.check(None, "power"), ["next world"])
        self.assertEqual(self.check("departure", "power"), [])

    def test_next_world_must_start(self):
        self.assertEqual(self.check("departure", "power"), ["next world"])
        self.record("started", 150, "second")
        self.assertEqual(self.check(None, "power"), [])
