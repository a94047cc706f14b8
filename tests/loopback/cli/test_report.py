"""The reports and summaries of real jobs."""

import json
import re
import shlex
import shutil
import signal
import sys

from flodl_tw.storage.job_dir import JobDirectory
from tests.loopback.agents import SH
from tests.loopback.process import until
from tests.support.failover import ENVIRON, RANK, FailoverTestCase
from tests.support.ports import free_port

SLEEP = (*SH, "echo ready; exec sleep 600")
HUNG_HOME = """
import os, runpy, sys, time
home = os.environ["XDG_STATE_HOME"]
sys.addaudithook(lambda event, args: args and isinstance(args[0], (str, os.PathLike))
                 and str(args[0]).startswith(home) and time.sleep(600))
del sys.argv[0]
runpy.run_path(sys.argv[0], run_name="__main__")
"""
SLOW_HOME = """
import runpy, sys
from flodl_tw.util.io_thread import ThreadedFileIoExecutor
# Every write now stays queued until the controller stops.
ThreadedFileIoExecutor._wake = lambda self: setattr(self, "_wake_timer", None)
del sys.argv[0]
runpy.run_path(sys.argv[0], run_name="__main__")
"""
SIGNAL_AT_EXIT = """
import signal
from flodl_tw.util.io_thread import ThreadedFileIoExecutor
finish = ThreadedFileIoExecutor.finish
ThreadedFileIoExecutor.finish = lambda self: signal.raise_signal(signal.SIGTERM) or finish(self)
"""


def read_saved_report(job):
    (path,) = job.directory.glob("logs/*/report.txt")
    return path.read_bytes()


class ReportTests(FailoverTestCase):
    def setUp(self):
        self.home = self.create_temp_dir()

    def invoke(self, *argv, **kwargs):
        return self.command(*argv, environ={"XDG_STATE_HOME": str(self.home)}, **kwargs)

    def read(self, *argv):
        command = self.invoke("report", "--json", *argv)
        self.assertEqual(command.wait(), 0, command.err)
        return json.loads(command.out)

    def test_failed_job_with_a_state_dir(self):
        options = ("--max-restarts=1", "--state-dir=state", "--log-dir=logs", "--no-python")
        job = self.invoke("launch", *options, *SH, 'echo "got $2" >&2; exit 3', "sh", "--api-key", "hunter22")
        self.assertEqual(job.wait(), 3)
        report = self.read()
        self.assertEqual([each["output"] for each in report["rounds"]], [["got (not shown)"]] * 2)
        self.assertEqual((report["result"], report["script"], report["totals"]["progressing"]), ("failed", "sh", 0))
        self.assertEqual(self.read(f"--state-dir={job.directory}/state"), report)
        self.assertRegex(job.err, rf"(?s)failed after .* 1 restart.*flodl-tw report --job {report['job_id']} ")
        self.assertRegex(job.cause, "^rank 0 on .* exited with code 3")
        text = self.invoke("report")
        self.assertEqual((text.wait(), text.out), (0, read_saved_report(job)))
        for path in job.directory.glob("state/jobs/*/runs/*"):
            self.assertNotIn("hunter22", path.read_text())

    def test_printed_command_finds_the_state_dir_from_another_home(self):
        for state_dir in ("my state", self.home / "flodl-tw"):
            job = self.invoke("launch", f"--state-dir={state_dir}", "--no-python", *SH, "exit 3")
            self.assertEqual(job.wait(), 3)
            argv = shlex.split(re.search("Details: flodl-tw (.*)", job.err)[1])
            reader = self.command(*argv, environ={"XDG_STATE_HOME": str(self.create_temp_dir())})
            self.assertEqual(reader.wait(), 0, reader.err)
            self.assertIn(b"exited with code 3", reader.out)

    def test_job_that_ends_before_it_is_recorded_still_prints_its_id(self):
        job = self.invoke("launch", "--no-python", *SH, "exit 3", wrapper=(sys.executable, "-c", SLOW_HOME))
        self.assertEqual(job.wait(), 3, job.err)
        job_id = self.read()["job_id"]
        self.assertRegex(job.err, rf"(?s)job ID: {job_id}\n.*Details: flodl-tw report --job {job_id}\n")

    def test_signal_while_a_successful_job_is_being_recorded_keeps_its_status(self):
        job = self.invoke("launch", "--no-python", "true", wrapper=(sys.executable, "-c", SIGNAL_AT_EXIT + SLOW_HOME))
        self.assertEqual(job.wait(), 0, job.err)

    def test_saved_report_is_utf_8(self):
        job = self.invoke("launch", "--log-dir=logs", "--no-python", "echo", "café")
        self.assertEqual(job.wait(), 0)
        self.assertIn("café", read_saved_report(job).decode())

    def test_output_ends_with_the_save_after_sigterm_and_omits_redraws(self):
        program = (
            r"trap 'echo saved; exit' TERM; echo loss; printf '\r%s' $(seq 99); echo; echo ready; sleep 600 & wait"
        )
        job = self.invoke("launch", "--no-python", *SH, program)
        job.wait_for_output(b"ready")
        job.send_signal(signal.SIGTERM)
        self.assertEqual(job.wait(), 143)
        self.assertEqual(self.read()["rounds"][0]["output"], ["loss", "99", "ready", "saved"])

    def test_private_key_in_the_output_is_redacted(self):
        key = self.home / "key"
        key.write_text("-----BEGIN PRIVATE KEY-----\n" + "QQQQ\n" * 50 + "-----END PRIVATE KEY-----\nlast\n")
        self.assertEqual(self.invoke("launch", "--no-python", *SH, f"cat {key}; exit 3").wait(), 3)
        redacted = "-----BEGIN PRIVATE KEY-----(not shown)-----END PRIVATE KEY-----"
        self.assertEqual(self.read()["rounds"][0]["output"], [redacted, "last"])

    def test_concurrent_jobs_are_killed_and_interrupted(self):
        killed = self.invoke("launch", "--rdzv-id=killed", "--no-python", *SLEEP)
        killed.wait_for_output(b"ready")
        until(lambda: any('["ready"]' in path.read_text() for path in self.home.rglob("*.report")), "saved output")
        for restarts in "01":
            job = self.invoke("run", "-n", "1", "--max-restarts", restarts, "--", *SLEEP)
            job.wait_for_output(b"ready")
            job.send_signal(signal.SIGINT)
            self.assertEqual((job.wait(), self.read()["result"]), (130, "interrupted"))
            self.assertIn("interrupted after", job.err)
            self.assertNotIn("job failed", job.err)
        self.assertEqual(self.read("--job=killed")["result"], "running")
        killed.send_signal(signal.SIGKILL)
        killed.wait()
        report = self.read("--job=killed")
        self.assertEqual((report["result"], report["rounds"][0]["output"]), ("cut-off", ["ready"]))

    def test_node_without_the_controller(self):
        endpoint = f"127.0.0.1:{free_port()}"
        argv = ("launch", "--nnodes=2", f"--rdzv-endpoint={endpoint}", "--no-python", "true")
        for home in (self.home, self.create_temp_dir()):
            owner = self.command(*argv, environ={"XDG_STATE_HOME": str(home)})
            until(lambda home=home: any(home.rglob("job.json")), "the controller")
            self.assertEqual((self.invoke(*argv).wait(), owner.wait()), (0, 0))
            if home is self.home:
                self.assertEqual(self.read()["result"], "done")
        command = self.invoke("report")
        self.assertEqual((command.wait(), command.out), (1, b""))
        self.assertIn(f"controller at {endpoint}", command.err)
        (self.home / "flodl-tw/jobs/joined.json").write_text("{")
        command = self.invoke("report")
        self.assertEqual(command.wait(), 0)
        self.assertRegex(command.err, r"joined\.json.* a later job")

    def test_hung_or_unwritable_home_does_not_affect_the_job(self):
        (self.home / "flodl-tw").touch()
        fallback = JobDirectory({"XDG_STATE_HOME": str(self.home)}).get_fallback()
        self.addCleanup(shutil.rmtree, fallback.path, ignore_errors=True)
        for wrapper in ((), (sys.executable, "-c", HUNG_HOME)):
            job = self.invoke("launch", "--log-dir=logs", "--no-python", *SH, "echo last; exit 3", wrapper=wrapper)
            self.assertEqual(job.wait(), 3, job.err)
            self.assertIn(b"    last\n", read_saved_report(job))
            self.assertNotIn("flodl-tw report", job.err)

    def test_report_continues_after_failover(self):
        port, options = free_port(), ("--target-ranks=1", "--resume-timeout=60", "--max-restarts=1")
        controller = self.start_controller(self.home, port, *options)
        program = (*SH, f"[ $TORCHELASTIC_RESTART_COUNT = 1 ] || exit 3; {RANK[-1]}")
        self.wait_for_rank(self.join(port, "a", "--master-addr=rank0", program=program, environ=ENVIRON), 1)
        until(lambda: len(self.read(f"--state-dir={self.home}")["rounds"]) == 2, "the second round")
        self.kill(controller)
        self.start_controller(self.home, port, *options)
        until(lambda: self.read(f"--state-dir={self.home}")["result"] == "running", "the successor")
        rounds = self.read(f"--state-dir={self.home}")["rounds"]
        self.assertEqual([each["result"] for each in rounds], ["failed", "running"])
