"""``status`` and the reports describe a cause in the console's words, and give each detail once."""

import json

from flodl_tw.cli.report_html import format_html
from flodl_tw.core.diagnosis.stderr import read_traceback_file
from flodl_tw.core.json_fields import Fields
from flodl_tw.core.status.cause_lines import list_stall_lines
from flodl_tw.core.status.report import Report
from flodl_tw.core.status.report_text import format_report, join_cause_lines
from flodl_tw.core.wire.rank_errors import RankError
from tests.support.displays import DisplayTestCase, hang_twice
from tests.unit.core.run.reporting import ReportingWorld

LOCATION = "a.py:7 in step"
TRACEBACK = 'Traceback (most recent call last):\n  File "a.py", line 7, in step\n'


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

    def test_error_keeps_its_line_breaks_and_joiners(self):
        lines = ["ValueError: bad row 👩\u200d💻", "a a", "a", "می\u200cخواهم"]
        world = ReportingWorld().train()
        error = read_traceback_file(f"\n{TRACEBACK}{lines[0]}\n\ta  a\n{lines[2]}\n{lines[3]}\n".encode())
        host = world.hosts[0]
        host.send(host.talk.encode_error_report(0, error) + host.talk.encode_exit(0, 1))
        world.harness.clock.pump([0, 5, 5])
        run = world.fetch()
        self.assertEqual(run["details"][1:], lines)
        self.assertIn(" ".join(lines), run["failure"])
        report = self.build_report(world)
        self.assertIn(f"in step; {' '.join(lines)}", join_cause_lines(report.reason_lines, report.error))
        for text in self.list_displays(world):
            self.assertRegex(text, "\n\\s*".join(lines))

    def test_shortened_error_breaks_only_between_its_lines(self):
        lines = [f"line {number} has token=hunter2secret and {'words ' * 20}" for number in range(30)]
        error = read_traceback_file("\n".join(["", f"{TRACEBACK}ValueError: start", *lines]).encode())
        first, *others = error.list_message_lines()
        self.assertEqual(first, "ValueError: start")
        self.assertGreater(len(others), 2)
        for line in others:
            self.assertRegex(line, r"^line \d+ has token=(?!hunter2)(?!.*line )")

    def test_break_in_a_changed_message_loses_no_character(self):
        self.assertEqual(RankError("E", "ab c", line_breaks=(1, 2, 9)).list_message_lines(), ["E: ab", "c"])

    def test_last_message_of_a_crashed_child_is_shown_once(self):
        world = ReportingWorld().train()
        error = RankError("RuntimeError", "a worker was aborted", child_message="LLVM ERROR: no thread")
        host = world.hosts[0]
        host.send(host.talk.encode_error_report(0, error) + host.talk.encode_exit(0, 1))
        world.harness.clock.pump([0, 5, 5])
        self.assertIn("(last message before the crash: LLVM ERROR: no thread)", world.fetch()["failure"])
        for text in self.list_displays(world):
            self.assertEqual(text.count("last message before the crash: LLVM ERROR: no thread"), 1, text)

    def test_report_has_the_known_versions(self):
        for torch, text in ((None, "Python 3.15.1"), ("2.16.0", "Python 3.15.1, torch 2.16.0")):
            self.assertIn(f"  versions {text}", format_report(Report(python_version="3.15.1", torch_version=torch)))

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
