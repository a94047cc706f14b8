"""A job directory with invented jobs."""

import json
import os
import tempfile
import time
from contextlib import redirect_stderr
from io import StringIO
from unittest.mock import patch

from twisted.trial.unittest import SynchronousTestCase

from flodl_tw.core.status.report import Report
from flodl_tw.storage.job_dir import JobDirectory, JobRecord
from flodl_tw.storage.liveness import describe_writer
from tests.compat.api import run_cli

A, B, C = "a" * 12, "b" * 12, "c" * 12


class StoredJobTestCase(SynchronousTestCase):
    def setUp(self):
        temp_dir = tempfile.TemporaryDirectory()
        self.addCleanup(temp_dir.cleanup)
        self.environ = {"XDG_STATE_HOME": temp_dir.name}
        self.directory = JobDirectory(self.environ)
        self.began_at = time.time() - 1000

    def add(self, job_id, result, *, aliases=("7",), writer=None, **fields):
        """Store a job that started after the previous one, and return its report's path."""
        self.began_at += 1
        self.directory.add(JobRecord(job_id, aliases, self.began_at, "far", 1, "::1", ()), bytes(16))
        if result != "running":
            self.directory.mark_ended(job_id)
        report = Report("0" * 16, job_id, began_at=self.began_at, secs=5, result=result, **fields)
        path = self.directory.get_history(job_id) / f"{report.run_id}.report"
        path.write_text(json.dumps({**report.as_json(), "writer": describe_writer(time.time()) | (writer or {})}))
        return path

    def cli(self, line):
        with patch.dict(os.environ, self.environ), redirect_stderr(StringIO()) as err:
            return *run_cli(*line.split()), err.getvalue()

    def list_jobs(self):
        return json.loads(self.cli("jobs --json")[1])["jobs"]
