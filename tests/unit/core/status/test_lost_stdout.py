"""The report and the summary of a run in which a host could not write the ranks' stdout."""

from flodl_tw.core.status.summary import format_summary
from flodl_tw.core.wire.lost_stdout import StdoutLost
from tests.support.in_memory import InMemoryTestCase
from tests.unit.core.run.reporting import ReportingWorld


class LostStdoutTests(InMemoryTestCase):
    def setUp(self):
        super().setUp()
        self.world = ReportingWorld(restarts=1)
        self.controller = self.world.harness.controller
        for host, error in zip(self.world.hosts, ("Disk quota exceeded", "File too large"), strict=False):
            host.send(host.talk.encode_extension(StdoutLost(error)))
        self.world.harness.turn()

    def finish(self):
        for host in self.world.hosts:
            for rank in host.talk.ranks:
                host.send(host.talk.encode_exit(rank, 0))
        self.world.harness.turn()
        return self.controller.build_report()

    def test_run_continues(self):
        report = self.controller.build_report()
        self.assertEqual((report.result, report.reason), ("running", None))

    def test_success_becomes_a_failure_without_a_restart(self):
        report = self.finish()
        self.assertEqual((report.result, [entry.result for entry in report.rounds]), ("failed", ["done"]))
        self.assertIn(f"on host {report.hosts[0]!r} is incomplete (Disk quota exceeded)", report.reason)

    def test_summary_of_a_disturbed_run_ends_with_the_reason(self):
        report = self.finish()
        state = self.controller.run.state
        self.assertEqual(format_summary(report, state), [])
        state.has_stalled = True
        self.assertEqual(format_summary(report, state)[-1], report.reason)
