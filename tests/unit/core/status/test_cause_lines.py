"""``status`` and the reports describe a cause in the console's words, and give each detail once."""

import json

from flodl_tw.cli.report_html import format_html
from flodl_tw.core.json_fields import Fields
from flodl_tw.core.status.cause_lines import list_stall_lines
from flodl_tw.core.status.report import Report
from flodl_tw.core.status.report_text import format_report
from tests.support.displays import DisplayTestCase, hang_twice
from tests.unit.core.run.reporting import ReportingWorld

LOCATION = "a.py:7 in step"


class CauseTests(DisplayTestCase):
    def test_stall(self):
        world = ReportingWorld().train().report(4, 3, 4, secs=65)
        for text in self.list_displays(world):
            self.assertRegex(text, "rank 1 on h1 (has stalled:|is the suspect;) no progress for 1 min")
            self.assertNotRegex(text, "is stalled.*has stalled")
            self.assertEqual(text.count(LOCATION), 1, text)
            self.assertNotIn("of host", text)

    def test_stall_leaves_the_report_when_progress_resumes(self):
        world = ReportingWorld().train().report(4, 3, 4, secs=65).report(5, 5, 5)
        for text in self.list_displays(world):
            self.assertNotIn(LOCATION, text)

    def test_no_stall_has_no_lines(self):
        self.assertEqual(list_stall_lines(ReportingWorld().train().run.hangs.describe_stall(), []), [])

    def test_straggler(self):
        text = self.format_status(ReportingWorld().straggle(62))
        self.assertEqual(text.count("rank 1 on h1 is a straggler"), 1, text)

    def test_repeated_hang(self):
        world = hang_twice()
        status = self.format_status(world)
        self.assertIn("has failed: rank 1 on h1 hung: no progress for", status)
        self.assertRegex(status, "round 0 ended .*: rank 1 on h1 hung.*, as above")
        self.assertEqual(status.count(LOCATION), 1)
        report = self.build_report(world)
        for text in ("\n".join(format_report(report)), format_html(report)):
            self.assertEqual(text.count(LOCATION), len(report.rounds))
            self.assertNotIn("of host", text)

    def test_failure_to_form_again_leaves_the_cause_to_its_round(self):
        world = ReportingWorld(5, restarts=1).train().report(4, 3, 4, secs=8)
        world.harness.clock.pump([100] * 10)
        self.assertEqual(world.fetch()["failure_cause"]["kind"], "no-hosts")
        for text in self.list_displays(world):
            self.assertEqual(text.count(LOCATION), 1, text)

    def test_lines_are_stored_and_optional(self):
        report = self.build_report(hang_twice())
        stored = json.loads(json.dumps(report.as_json()))
        self.assertEqual(format_report(Report.from_json(Fields(stored))), format_report(report))
        del stored["reason_lines"]
        for entry in stored["rounds"]:
            del entry["cause_lines"], entry["stall_lines"]
        self.assertIn(f"  {report.rounds[0].cause}", format_report(Report.from_json(Fields(stored))))
