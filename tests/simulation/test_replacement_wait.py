"""The rules of the wait for a spare that depend on what real agents report."""

from random import Random
from signal import SIGTERM

from flodl_tw.core.wire.host_changes import Change, ChangeKind
from tests.simulation.faults import crash_rank
from tests.simulation.job import SimulationTestCase
from tests.simulation.plan import Plan


class ReplacementWaitTests(SimulationTestCase):
    def start_two_hosts(self, options, **fields):
        options = {"max-restarts": 9, "restart-backoff": 0, **options}
        self.start_job(Plan([1, 1], options, work_secs=1000, **fields), Random(0))
        self.run_for(1)
        return self.hosts[0]

    def fail_rank(self, host):
        crash_rank(self, host)
        self.run_for(2)

    def test_job_with_fixed_nnodes_waits_without_spare_ranks(self):
        bad = self.start_two_hosts({}, nnodes=(2, 2), has_launcher=True)
        run = self.current
        run.state.history.returned_at[bad.name] = 0
        self.fail_rank(bad)
        self.fail_rank(bad)
        self.assertIsNone(run.round)
        self.add_node("s", 1, None)
        self.run_for(5)
        self.assertEqual({member.host for member in run.round.members}, {"b", "s"})

    def test_no_wait_after_a_proven_fault(self):
        bad = self.start_two_hosts({"min-rank-start": 2, "target-ranks": 2, "spare-ranks": 1})
        self.add_node("s", 1, None)
        self.run_for(2)
        self.fail_rank(bad)
        self.fail_rank(bad)
        self.hosts[-1].signals.append(SIGTERM)
        self.run_for(17)
        history = self.current.state.history
        self.assertIn(bad.name, history.returned_at)
        bad.hardware.changes.append(Change(ChangeKind.GPU_RESET, "0"))
        self.fail_rank(bad)
        self.assertTrue(self.current.state.ended_rounds[-1].reason.needs_repair)
        self.assertEqual(history.waited_for, [])
