"""The report of a DDP job that crashes, hangs and recovers."""

from flodl_tw.cli.report import find_report
from tests.real.torch.cases import LONG, Newest


class ReportTests(Newest):
    def test_crash_and_hang(self):
        state = self.create_temp_dir()
        options = ("-n", "2", "--hosts=2", "--max-restarts=2", "--hang-timeout=4", f"--state-dir={state}")
        run = self.run_world(*options, program=self.program("crash_and_hang.py", str(state)))
        self.assertEqual(run.wait(LONG), 0, run.err)
        report = find_report({}, state, None)
        self.assertEqual([(each.result, each.rank) for each in report.rounds], [*[("failed", 1)] * 2, ("done", None)])
        for entry, line in zip(report.rounds, (14, 15), strict=False):
            self.assertIn(f"crash_and_hang.py:{line} in load_batch", entry.stack[-1])
            self.assertIn("training", entry.output)
        self.assertGreater(report.totals["stalled"], 3)
        self.assertAlmostEqual(sum(report.totals.values()), report.secs)
