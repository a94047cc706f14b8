"""The message of an exception that a stalled rank never printed stays out of the log directory."""

from pathlib import Path
from unittest import TestCase
from unittest.mock import Mock, patch

from twisted.internet.defer import Deferred, execute
from twisted.internet.task import Clock

from flodl_tw.agent.settings import AgentSettings
from flodl_tw.core.status.report import Report, RoundReport, SharedStack
from flodl_tw.core.status.report_text import format_report
from flodl_tw.launch import reporting


class HandledMessageTests(TestCase):
    def test_only_the_log_directorys_report_lacks_the_message(self):
        handling = SharedStack((0,), 1, ("a.py:2 in f",), "KeyError from a.py:1: row: Jane Roe")
        entry = RoundReport(0, 0, 1, "failed", "hung", stacks=[handling, SharedStack((1,), 1, ("a.py:3 in f",))])
        report = Report(result="failed", rounds=[entry])
        server = Mock(**{"controller.build_report.return_value": report})
        settings = AgentSettings(("a", 1), "a", ("true",), log_dir=Path("logs"))
        reporter = reporting.JobReporter(Clock(), Mock(), settings, Mock())
        with patch.object(reporter, "_run_blocking", execute), patch.object(reporting, "write_atomically") as write:
            Deferred.fromCoroutine(reporter.finish(server))
        self.assertIn("while handling KeyError from a.py:1\n", write.call_args.args[1])
        self.assertIn("Jane Roe", "".join(format_report(report)))
