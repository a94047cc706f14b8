"""A job whose ranks succeed is not reported as done if it has lost a save."""

import unittest

from flodl_tw.core.status.report import DONE, FAILED, Report
from flodl_tw.core.status.report_builder import ReportBuilder


class LostSaveTests(unittest.TestCase):
    def test_report_fails_and_names_the_first_host(self):
        builder = ReportBuilder(0, Report(result=DONE))
        for host in "ab":
            builder.record_lost_save(host)
        report = builder.build(1)
        self.assertEqual(report.result, FAILED)
        self.assertIn("on host 'a' was still writing", report.reason)
