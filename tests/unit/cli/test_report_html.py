"""The HTML form of a report."""

from unittest import TestCase

from flodl_tw.cli.report_html import format_html
from flodl_tw.core.status.report import Report, RoundReport

FRAME = "/home/me/train.py:67 in step: raise ValueError"


def format_round(**fields):
    return format_html(Report(result="failed", rounds=[RoundReport(0, 0, 5, "failed", "it failed", **fields)]))


class HtmlReportTests(TestCase):
    def test_evidence_is_folded_if_the_cause_shows_the_source_line(self):
        page = format_round(cause_lines=("rank 1 raised", FRAME), stack=(FRAME,), output=("raise ValueError",))
        self.assertEqual((page.count("<details>"), page.count("<details open>")), (2, 0))

    def test_output_is_open_if_it_is_the_only_explanation(self):
        self.assertIn("<details open>", format_round(cause_lines=("rank 1 exited", "a hint"), output=("no data",)))

    def test_path_can_wrap_before_its_file_name(self):
        self.assertIn("/home/me/<wbr>train.py:67", format_round(stack=(FRAME,)))
