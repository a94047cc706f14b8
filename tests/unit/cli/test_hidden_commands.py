"""No command shows the value of ``--health-check`` or ``--notify``."""

from flodl_tw.core.status.report import Report
from flodl_tw.storage.latest_attempt import Attempt, write_attempt
from tests.unit.cli.stored_jobs import A, StoredJobTestCase

URL = "https://chat.example.org/T0hook"
COMMAND = ("flodl-tw", "launch", "--health-check", f"curl {URL}", "train.py")


class HiddenCommandTests(StoredJobTestCase):
    def assert_hidden(self, line):
        _, out, err = self.cli(line)
        self.assertIn("(not shown)", out + err)
        self.assertNotIn(URL, out + err)

    def test_job_of_an_earlier_release(self):
        self.add(A, "done", command=COMMAND)
        for line in ("jobs --json", "report", "report --json"):
            self.assert_hidden(line)

    def test_refused_command_of_an_earlier_release(self):
        write_attempt(self.directory, Attempt(Report(command=COMMAND, result="failed")))
        self.assert_hidden("report")

    def test_usage_errors(self):
        for line in (f"join node-a --notify {URL} -- true", f"batch --notfy={URL} -- true"):
            self.assert_hidden(line)
        self.assertNotIn(URL, self.cli(f"--notify={URL} launch")[2])
