"""The text and HTML forms of a report."""

import re
from dataclasses import replace
from unittest import TestCase

from flodl_tw.cli.report_html import format_html
from flodl_tw.core.status.report import Report, RoundReport
from flodl_tw.core.status.report_text import format_report
from flodl_tw.core.status.timeline import Segment

MARKUP = '"><script>\x1b[2J\u202e'
REPORT = Report(
    job_id="j",
    secs=100,
    result="failed",
    reason="second",
    totals={"starting": 0, "progressing": 75, "stalled": 25},
    rounds=[RoundReport(0, 0, 50, "failed", "first"), RoundReport(3, 50, 100, "failed", "second")],
)


class FormatTests(TestCase):
    def test_stall_is_shown_unless_it_became_a_hang(self):
        rounds = [RoundReport(0, 0, 5, "failed", "a", stall="stall0", kind="hang"), RoundReport(1, 5, stall="stall1")]
        report = Report(result="interrupted", rounds=rounds)
        for text in ("".join(format_report(report)), format_html(report)):
            self.assertEqual(re.findall(r"stall\d", text), ["stall1"])

    def test_dropped_rounds_are_counted(self):
        self.assertIn("  omitted  2 earlier rounds", format_report(REPORT))

    def test_forwarded_signal_and_omitted_stacks_are_stated(self):
        entry = RoundReport(0, 0, 9, "done", signal="SIGUSR1", signal_at=7, omitted_stacks=3)
        text = "\n".join(format_report(Report(result="done", rounds=[entry])))
        self.assertRegex(text, r"signal +the ranks exited within 2 s of receiving SIGUSR1")
        self.assertRegex(text, r"not kept:\s+3 other stacks")

    def test_every_field_is_inert(self):
        lines = (MARKUP,)
        entry = RoundReport(0, 0, None, MARKUP, MARKUP, stack=lines, output=lines, stall=MARKUP)
        report = Report(MARKUP, command=lines, result=MARKUP, hosts=lines, host_count=1, rounds=[entry])
        page = format_html(replace(report, reason=MARKUP, segments=[Segment(MARKUP, 0, 1)]))
        self.assertTrue("".join(format_report(report)).isprintable())
        self.assertEqual(re.findall('<script|\x1b|\u202e|""|://', page), [])
        self.assertIn("<pre>&quot;&gt;&lt;script&gt;", page)
