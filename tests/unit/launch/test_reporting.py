"""The report that a launcher saves in ``--log-dir``."""

import tempfile
from pathlib import Path
from unittest import TestCase
from unittest.mock import Mock, patch

from twisted.internet.defer import Deferred, execute
from twisted.internet.task import Clock

from flodl_tw.agent.settings import AgentSettings
from flodl_tw.core.status.report import Report, RoundReport, SharedStack
from flodl_tw.launch.reporting import JobReporter

JOB = "d9a588d22a85"


class SavedReportTests(TestCase):
    def test_report_has_the_message_of_a_handled_exception(self):
        temp_dir = tempfile.TemporaryDirectory()
        self.addCleanup(temp_dir.cleanup)
        logs = Path(temp_dir.name)
        stack = SharedStack((0,), 1, ("a.py:2 in f",), "KeyError from a.py:1: row: Jane Roe")
        report = Report(result="failed", rounds=[RoundReport(0, 0, 1, "failed", "hung", stacks=[stack])])
        server = Mock(**{"controller.build_report.return_value": report})
        settings = AgentSettings(("a", 1), "a", ("true",), log_dir=logs)
        reporter = JobReporter(Clock(), Mock(**{"identity.job_id": JOB}), settings, Mock())

        with patch.object(reporter, "_run_blocking", execute):
            Deferred.fromCoroutine(reporter.finish(server))
        self.assertIn("while handling KeyError from a.py:1: row: Jane Roe\n", (logs / JOB / "report.txt").read_text())
