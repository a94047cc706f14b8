"""The checks of a preemption, on written records. These tests start no process."""

import json
import tempfile
import unittest

from tests.real.chaos.job import Job
from tests.real.chaos.plan import Behavior, Options
from tests.real.chaos.preemption import Trace
from tests.real.chaos.preemption_oracle import check_preemption


class FakeProcess:
    def __init__(self, name):
        self.name = name
        self.host = name


class PreemptionOracleTests(unittest.TestCase):
    """One host announces its departure at time 100, is cut off a second later, and has a grace period of 18 s."""

    def setUp(self):
        directory = tempfile.TemporaryDirectory()
        self.addCleanup(directory.cleanup)
        self.job = Job(directory.name, Options(stop_grace=18), Behavior())
        # With a scale, the constructor would create a network.
        self.job.options = Options(stop_grace=18, timeout_scale=0.4)
        self.job.controllers.append(FakeProcess("controller"))
        self.node = FakeProcess("a")
        self.record("started", 90)
        self.record("signaled", 100)
        self.log_event("round-over", 100)
        self.trace = Trace(self.job.read_records(), [self.node], [self.node], noticed_at=100)
        self.trace.announced.add(self.node)
        self.trace.cut_at[self.node] = 101
        self.trace.reconnected_at = self.trace.ended_at = 120

    def record(self, event, *times):
        with open(self.job.directory / "records", "a") as file:
            file.writelines(f"{time} a world {event} 0 1 1234\n" for time in times)

    def log_event(self, kind, time, **fields):
        with open(self.job.directory / "controller.events", "a") as file:
            print(json.dumps({"event": kind, "time": time, **fields}), file=file)

    def assert_violates(self, *checks):
        violations, _ = check_preemption(self.job, self.trace)
        self.assertEqual(tuple(line.partition(":")[0] for line in violations), checks)

    def test_only_an_informed_rank_must_outlive_the_pause(self):
        self.record("running", *range(101, 109))
        self.assert_violates()
        self.trace.informed.add(self.node)
        self.assert_violates("grace period")

    def test_pause_is_a_violation_even_if_the_save_completes(self):
        self.trace.informed.add(self.node)
        self.record("running", *range(101, 109), 114)
        self.record("saved", 115)
        self.assert_violates("grace period")

    def test_power_failure_ends_the_grace_period(self):
        self.trace.informed.add(self.node)
        self.record("running", *range(101, 109))
        self.trace.powered_off_at[self.node] = 109
        self.assert_violates()

    def test_late_world_is_a_violation_only_if_the_stop_was_known(self):
        self.log_event("world-forms", 145)
        self.assert_violates("next world")
        self.trace.announced.clear()
        self.assert_violates()

    def test_late_replacement_extends_the_deadline(self):
        self.trace.replacements.append(("a", 140))
        self.log_event("host-joined", 145, host="a")
        self.log_event("world-forms", 145)
        self.assert_violates()

    def test_refusal_of_a_replacement_does_not_extend_the_deadline(self):
        self.trace.replacements.append(("a", 102))
        self.log_event("host-refused", 104, host="'a'")
        self.log_event("host-joined", 145, host="a")
        self.log_event("world-forms", 145)
        self.assert_violates("next world")
