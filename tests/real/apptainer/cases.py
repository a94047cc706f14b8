"""The base class of tests with the real Apptainer. They run only if APPTAINER_TESTS is 1."""

import json
import os
import shutil
import subprocess
import sys
import tempfile
import unittest
from pathlib import Path

from tests.loopback.agents import children_of, kill_all, start_ticks
from tests.loopback.process import alive, until
from tests.real.apptainer.image import IMAGE, PROGRAMS, ensure_image
from tests.support.repository import ROOT

TIMEOUT = 180
GRACE = f"--stop-grace {10 * TIMEOUT}"
"""A job that waits for this grace period fails its test."""
UNPRIVILEGED = "unshare --map-user=65534 --map-group=65534"
"""Runs a command without capabilities, so that Apptainer serves the image as it does for an ordinary user."""
needs_apptainer = unittest.skipUnless(os.environ.get("APPTAINER_TESTS"), "run `make apptainer` to test with Apptainer")


def prepare_home(home, path):
    """Copy the programs to ``home``, and return the variables for a job there. ``path`` is the job's PATH so far."""
    ensure_image()
    shutil.copytree(Path(__file__).parent / "programs", home, dirs_exist_ok=True)
    shutil.copy(ROOT / "tests/real/slurm/programs/event_log.py", home)
    return {
        "PATH": f"{path}:{PROGRAMS}",
        "HOME": str(home),
        "IMAGE": str(IMAGE),
        "OMP_NUM_THREADS": "1",
        # Apptainer would otherwise mount the user's real home directory.
        "APPTAINER_HOME": str(home),
        "APPTAINER_CONFIGDIR": str(home / ".apptainer"),
        "APPTAINER_TMPDIR": str(home),
    }


@needs_apptainer
class ApptainerTestCase(unittest.TestCase):
    def setUp(self):
        self.home = Path(self.enterContext(tempfile.TemporaryDirectory(prefix="apptainer-")))
        self.environ = prepare_home(self.home, f"{os.path.dirname(sys.executable)}:{os.environ['PATH']}")
        self.processes = {}
        """The start time of each process that a job has had, by PID."""
        self.addCleanup(kill_all, self.processes)

    def start(self, command):
        """Start a job of two ranks, and wait until they train."""
        (self.home / "events").unlink(missing_ok=True)
        with (self.home / "out").open("w") as out:
            self.job = subprocess.Popen(
                ["sh", "-c", f"exec {UNPRIVILEGED} {command}"],
                cwd=self.home,
                env=self.environ,
                stdin=subprocess.DEVNULL,
                stdout=out,
                stderr=out,
                start_new_session=True,
            )
        self.addCleanup(self._end, self.job)
        self.wait_for_events(2, "start")
        self.assertIn("squashfuse_ll", map(read_name, self.processes))

    def _end(self, job):
        if job.poll() is None:
            self._record_processes(job.pid)
        job.kill()
        job.wait()
        print(self.read("out"))

    def _record_processes(self, pid):
        self.processes[pid] = start_ticks(pid)
        for child in children_of(pid):
            self._record_processes(child)

    def read(self, name):
        return (self.home / name).read_text() if (self.home / name).exists() else ""

    def find_events(self, name, **fields):
        events = map(json.loads, self.read("events").split("\n")[:-1])
        return [event for event in events if {"name": name, **fields}.items() <= event.items()]

    def wait_for_events(self, count, name, **fields):
        until(lambda: len(self.find_events(name, **fields)) >= count or self.job.poll() is not None, name, TIMEOUT)
        self.assertIsNone(self.job.poll(), "the job has ended")
        self._record_processes(self.job.pid)

    def assert_ends(self, status):
        """Check the job's exit status, and that it leaves no process, such as the image's server."""
        self.assertEqual(self.job.wait(TIMEOUT), status)
        until(lambda: not any(map(alive, self.processes)), "the job's processes to exit", TIMEOUT)

    def assert_stop_saves(self, number, status):
        self.job.send_signal(number)
        self.assert_ends(status)
        self.assertEqual(len(self.find_events("saved")), 2)

    def assert_crash_is_diagnosed_and_restarted(self):
        (self.home / "crash.1").touch()
        self.wait_for_events(2, "start", round=1)
        (self.home / "finish").touch()
        self.assert_ends(0)
        self.assertRegex(self.read("out"), r"rank 1 on .* raised an exception.*\n.*in load_batch.*\n.*bad batch")

    def assert_trainer_resumes(self, command):
        """Stop a job that runs trainer.py, and check that the next one continues at the same step."""
        self.start(command)
        self.wait_for_events(2, "step", step=2)
        self.job.terminate()
        self.assert_ends(143)
        self.assertNotIn("has not loaded", self.read("out"))
        last = self.find_events("step")[-1]["step"]

        self.start(command)
        self.assertEqual([event["step"] for event in self.find_events("start")], [last, last])
        self.job.terminate()
        self.assert_ends(143)


def read_name(pid):
    """Return a process's name, or an empty string if it has exited."""
    try:
        return Path(f"/proc/{pid}/comm").read_text().strip()
    except OSError:
        return ""
