"""A command that fails before its job is recorded still replaces the earlier job as the latest."""

import errno
import json
import shutil
import signal
import tempfile
import threading
import time
from contextlib import suppress
from pathlib import Path
from unittest import TestCase
from unittest.mock import Mock, patch

from flodl_tw.agent.outcome import transient
from flodl_tw.cli.report import find_report
from flodl_tw.core.errors import TemporaryError, UsageError
from flodl_tw.launch import attempt
from flodl_tw.launch.attempt import record_attempt
from flodl_tw.launch.registration import Registration
from flodl_tw.storage import job_dir, latest_attempt
from flodl_tw.storage.job_dir import JobDirectory
from tests.support.repository import ROOT

EARLIER_JOB = "d9a588d22a85"


class AttemptTests(TestCase):
    def setUp(self):
        temp_dir = tempfile.TemporaryDirectory()
        self.addCleanup(temp_dir.cleanup)
        self.root = Path(temp_dir.name)
        self.environ = {"XDG_STATE_HOME": str(self.root)}
        self.jobs = self.add_earlier_job(self.root / "flodl-tw")
        self.patch(job_dir, "FALLBACK_ROOT", self.root)
        self.patch(attempt, "MAX_WAIT_SECS", 60)
        self.patch(time, "time", lambda: self.now)
        self.now = 4e9

    def patch(self, *arguments, **options):
        patcher = patch.object(*arguments, **options)
        self.addCleanup(patcher.stop)
        return patcher.start()

    def add_earlier_job(self, state_dir):
        shutil.copytree(ROOT / "tests/compat/data/39431cf/jobs", state_dir / "jobs").chmod(0o700)
        return state_dir / "jobs"

    def fail_command(self, line, error=None):
        with suppress(TemporaryError, UsageError), record_attempt(line.split(), self.environ):
            raise error or TemporaryError("no such script")

    def find(self, name=None, state_dir=None):
        return find_report(self.environ, state_dir, name)

    def test_error_is_the_reason(self):
        for line, error in (("launch a.py", TemporaryError("no GPU")), ("run --typo", UsageError("unknown option"))):
            self.fail_command(line, error)
            report = self.find()
            self.assertEqual((report.result, report.reason), ("failed", str(error)))
            self.assertEqual(report.command, ("flodl-tw", *line.split()))
        self.assertEqual(self.find(EARLIER_JOB).result, "done")

    def test_only_the_launchers_own_help_is_no_job(self):
        for line in ("launch --help", "launch --nnodes 2 -h", "run --help", "run -h -- a"):
            self.fail_command(line)
            self.assertEqual(self.find().job_id, EARLIER_JOB)
        for line in ("launch a.py --help", "run -- a --help"):
            self.fail_command(line)
            self.assertEqual(self.find().command[1:], tuple(line.split()))

    def test_starting_command_is_running_until_it_is_killed(self):
        with record_attempt(["launch", "a.py"], self.environ):
            self.assertEqual(self.find().result, "running")
            with patch("flodl_tw.storage.liveness.read_start_ticks", return_value=None):
                self.assertEqual(self.find().result, "cut-off")

    def test_signal_during_startup_is_recorded_and_then_takes_effect(self):
        for number in (signal.SIGINT, signal.SIGTERM):
            handler = Mock()
            self.addCleanup(signal.signal, number, signal.signal(number, handler))
            with record_attempt(["launch", "a.py"], self.environ):
                signal.raise_signal(number)
            handler.assert_called_once()
            self.assertEqual((self.find().result, self.find().reason), ("interrupted", f"received {number.name}"))

    def test_ignored_signal_stays_ignored(self):
        self.addCleanup(signal.signal, signal.SIGINT, signal.signal(signal.SIGINT, signal.SIG_IGN))
        with record_attempt(["launch", "a.py"], self.environ):
            self.assertIs(signal.getsignal(signal.SIGINT), signal.SIG_IGN)

    def test_job_record_replaces_the_attempt(self):
        self.now = 1
        self.fail_command("launch a.py")
        self.assertEqual(self.find().job_id, EARLIER_JOB)

    def test_slow_failure_does_not_replace_a_later_command(self):
        with suppress(TemporaryError), record_attempt(["launch", "first.py"], self.environ):
            self.now += 10
            self.fail_command("launch second.py")
            raise TemporaryError("late")
        self.assertEqual(self.find().command[-1], "second.py")

    def test_name_and_state_dir_are_read_from_an_invalid_command_line(self):
        state_dir = self.add_earlier_job(self.root / "state").parent
        self.fail_command(f"launch --typo --rdzv_id old-job --state-dir {state_dir} a.py")
        for location in (None, state_dir):
            self.assertEqual(self.find("old-job", location).result, "failed")

    def test_secrets_are_not_stored(self):
        self.fail_command(f"launch --typo={'ab' * 16} a.py --api-key hunter2hunter2", TemporaryError("hunter2hunter2"))
        self.assertNotRegex((self.jobs / "latest.json").read_text(), "abab|hunter")

    def test_full_disk_leaves_an_empty_record(self):
        self.patch(latest_attempt, "write_atomically", side_effect=OSError(errno.ENOSPC, "full"))
        self.fail_command("launch a.py")
        report = self.find()
        self.assertEqual((report.result, report.job_id), ("unknown", None))

    def test_read_only_directory_is_replaced_by_the_fallback(self):
        write = attempt.write_attempt

        def write_elsewhere(directory, record):
            if directory.path == self.jobs:
                raise OSError(errno.EROFS, "read-only")
            write(directory, record)

        self.patch(attempt, "write_attempt", write_elsewhere)
        self.fail_command("launch a.py")
        self.assertEqual(self.find().reason, "no such script")

    def test_symlink_is_not_used_as_the_fallback(self):
        fallback = JobDirectory(self.environ).get_fallback()
        fallback.path.symlink_to(self.jobs)
        self.assertRaises(PermissionError, fallback.create)

    def test_hung_file_system_does_not_block_the_command(self):
        released, is_started = threading.Event(), False
        self.addCleanup(released.set)
        self.patch(attempt, "MAX_WAIT_SECS", 0.01)
        self.patch(attempt, "write_attempt", lambda directory, record: released.wait())
        with record_attempt(["launch", "a.py"], self.environ):
            is_started = True
        self.assertTrue(is_started)

    def give_up(self, endpoint, *, has_joined=False, rdzv_id=None, is_interrupted=False):
        registration = Registration(self.environ, self.fail)
        registration.record_endpoint(endpoint, rdzv_id)()
        registration.has_joined = has_joined
        registration.record_outcome(transient("cannot connect"), is_interrupted=is_interrupted)

    def test_node_that_reached_no_controller_gives_its_reason(self):
        self.give_up(("node-a", 29400))
        self.assertEqual(self.find().reason, "cannot connect")

    def test_node_that_was_stopped_before_it_joined_is_interrupted(self):
        self.give_up(("node-a", 29400), is_interrupted=True)
        self.assertEqual(self.find().result, "interrupted")

    def test_node_that_joined_points_to_the_controller(self):
        self.give_up(("node-a", 29400), has_joined=True)
        self.assertRaisesRegex(LookupError, "node-a:29400; if it was admitted", self.find)

    def test_node_that_was_left_out_does_not_hide_the_job(self):
        path = self.jobs / EARLIER_JOB / "job.json"
        stored = json.loads(path.read_text())
        path.write_text(json.dumps(stored | {"remote_hosts": ["node-a"]}))
        self.now = stored["started_at"] + 0.001
        self.give_up(("node-a", stored["port"]), rdzv_id="old-job")
        self.assertEqual(self.find().job_id, EARLIER_JOB)
