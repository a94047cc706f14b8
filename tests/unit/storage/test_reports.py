"""Stored reports: their evidence, their liveness, and damaged or older files."""

import json
import tempfile
import time
from pathlib import Path
from unittest.mock import patch

from flodl_tw.cli.report import find_report
from flodl_tw.core.frames import StackFrame
from flodl_tw.core.run.settings import AfterRun
from flodl_tw.core.wire.negotiation import DEFAULT_OPTIONS
from flodl_tw.core.wire.rank_errors import RankError
from flodl_tw.core.wire.requests import OutputChunk, encode_base64
from flodl_tw.storage.job_dir import JobDirectory, JobRecord
from flodl_tw.storage.report_reader import read_report, read_saved
from flodl_tw.testing import ClockedController, make_hello
from tests.support.in_memory import InMemoryTestCase, window
from tests.support.repository import ROOT

OUTPUT = b"""Traceback (most recent call last):
  File "a.py", line 7, in main
ValueError: api_key=unregistered
Traceback (most recent call last):
  File "cleanup.py", line 1, in close
OSError
"""


class StoredReportTests(InMemoryTestCase):
    def setUp(self):
        super().setUp()
        temp_dir = tempfile.TemporaryDirectory()
        self.addCleanup(temp_dir.cleanup)
        self.state = Path(temp_dir.name)
        history = self.state / "host-1/runs"
        history.mkdir(parents=True)
        self.harness = ClockedController(window(target_ranks=1), history=history, after_run=AfterRun.REARM)
        self.path = history / f"{self.harness.controller.run.run_id}.report"
        self.host = self.harness.dial()
        self.host.send(self.host.talk.hello(make_hello("a"), DEFAULT_OPTIONS))
        self.harness.turn()
        self.host.messages()

    def crash(self):
        talk, error = (
            self.host.talk,
            RankError("ValueError", "api_key=unregistered", StackFrame.parse("a.py:7 in main")),
        )
        self.host.send(talk.encode_error_report(0, error) + talk.encode_exit(0, 1))
        self.host.send(talk.encode_extension(OutputChunk(0, 0, 0, encode_base64(OUTPUT))))
        self.host.hang_up()
        self.harness.turn()

    def test_late_output_is_stored_without_secrets_and_is_not_served(self):
        self.crash()
        (entry,) = find_report({}, self.state, None).rounds
        self.assertEqual((entry.result, entry.stack, entry.output[-1]), ("failed", ("a.py:7 in main",), "OSError"))
        for path in self.path.parent.iterdir():
            self.assertNotIn("unregistered", path.read_text())
        for route in ("/runs", f"/runs/{self.path.stem}", "/run.json"):
            self.assertNotIn(b"cleanup.py", self.harness.http(f"GET {route} HTTP/1.0\r\n\r\n".encode()))

    def test_unfinished_run_is_running_only_if_its_process_is(self):
        self.harness.clock.advance(5)
        stored = read_saved(self.path).values
        for change, result, text in (
            ({}, "running", "last recorded"),
            ({"start_ticks": -1}, "cut-off", "without a result"),
            ({"machine": "other", "hostname": "far"}, "unknown", "probably still running"),
            ({"machine": "other", "hostname": "far", "time": time.time() - 3600}, "unknown", "probably ended"),
        ):
            self.path.write_text(json.dumps(stored | {"writer": stored["writer"] | change}))
            report = read_report(self.path, self.fail)
            self.assertEqual((report.result, report.rounds[0].result, report.secs), (result, result, 5))
            self.assertIn(text, report.reason)

    def test_truncated_files_give_a_partial_report(self):
        self.crash()
        events, warnings = self.path.with_suffix(".jsonl"), []
        for path, result in ((self.path, "failed"), (events, "unknown")):
            path.write_text(path.read_text()[:-20])
            report = read_report(self.path, warnings.append)
            self.assertEqual((report.result, report.hosts), (result, ("a",)))
        self.assertIn("1 damaged line", warnings[-1])
        events.write_bytes(bytes(100))
        self.assertRaises(ValueError, read_report, self.path, warnings.append)

    def test_archives_of_earlier_releases(self):
        for release in ("b9d6d33", "f0aff18"):
            state = ROOT / "tests/compat/data" / release / "state"
            summary = json.loads(next(state.glob("*/runs/*.json")).read_text())
            report = find_report({}, state, summary["run_id"])
            self.assertEqual((report.result, len(report.rounds)), (summary["phase"], len(summary["rounds"])))
            self.assertEqual(report.totals["progressing"], 0)

    def test_job_that_cannot_be_recorded_leaves_no_directory(self):
        directory, record = JobDirectory({}, self.state), JobRecord("ab" * 6, (), 0, "a", 1, "::1", ())
        with patch("flodl_tw.storage.job_dir.write_atomically", side_effect=OSError):
            self.assertRaises(OSError, directory.add, record, bytes(16))
        self.assertEqual(directory.read_records(self.fail), [])

    def test_job_of_an_earlier_release_is_not_replaced_by_an_older_run(self):
        JobDirectory({}, self.state).add(JobRecord("ab" * 6, (), time.time() + 1, "a", 1, "::1", ()), bytes(16))
        self.assertIn("earlier release", str(self.assertRaises(LookupError, find_report, {}, self.state, None)))
