"""``report`` shows why the latest job ended, even if it never had a controller or a round."""

import json
import signal

from flodl_tw.storage.job_dir import JobDirectory
from tests.loopback.agents import SH, AgentTestCase
from tests.support.ports import free_port


class LatestReportTests(AgentTestCase):
    def setUp(self):
        self.environ = {"XDG_STATE_HOME": str(self.create_temp_dir())}

    def invoke(self, *argv):
        return self.command(*argv, environ=self.environ)

    def assert_reason(self, argv, reason):
        self.assertNotEqual(self.invoke(*argv).wait(), 0)
        command = self.invoke("report", "--json")
        self.assertEqual(command.wait(), 0, command.err)
        report = json.loads(command.out)
        self.assertEqual(report["result"], "failed")
        self.assertIn(reason, report["reason"])

    def test_startup_errors_replace_an_earlier_success(self):
        self.assertEqual(self.invoke("launch", "--no-python", "true").wait(), 0)
        self.assert_reason(("launch", "typo.py"), "typo.py")
        self.assert_reason(("run", "--typo", "--", "true"), "unrecognized arguments: --typo")

    def test_failed_health_check_is_the_reason(self):
        self.assert_reason(("launch", "--health-check=echo ECC errors; exit 1", "--no-python", "true"), "ECC errors")

    def test_unreachable_endpoint_is_the_reason(self):
        endpoint = f"127.0.0.1:{free_port()}"
        options = ("--nnodes=2", f"--rdzv-endpoint={endpoint}", "--rdzv-conf=is_host=0,join_timeout=1")
        self.assert_reason(("launch", *options, "--no-python", "true"), endpoint)

    def test_forwarded_signal_is_named_and_status_points_to_the_report(self):
        job = self.invoke("launch", "--no-python", *SH, "trap 'exit 0' USR1; echo ready; while :; do sleep 0.1; done")
        job.wait_for_output(b"ready")
        job.send_signal(signal.SIGUSR1)
        self.assertEqual(job.wait(), 128 + signal.SIGUSR1)
        report = self.invoke("report")
        self.assertEqual(report.wait(), 0)
        self.assertIn(b"SIGUSR1", report.out)
        (record,) = JobDirectory(self.environ).read_records(self.fail)
        status = self.invoke("status", f"127.0.0.1:{record.port}")
        self.assertEqual(status.wait(), 1)
        self.assertIn("flodl-tw report", status.err)
