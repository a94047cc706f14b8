"""A real zombie whose second thread still holds a descriptor. A file lock stands for the GPU's memory."""

import os
import sys

from flodl_tw.agent.round.zombies import find_zombies
from tests.loopback.agents import AgentTestCase

# Only the worker's main thread exits. In its own process group, it escapes SIGKILL, as a thread in a driver would.
PROGRAM = """
import ctypes, fcntl, os, pathlib, sys, threading, time

def hold():
    deadline = time.monotonic() + 120
    while os.path.exists("gpu") and not os.path.exists("release") and time.monotonic() < deadline:
        time.sleep(0.02)
    os._exit(0)

os.chdir(sys.argv[1])
if os.path.exists("gpu"):
    print("restarted", flush=True)
fcntl.flock(os.open("gpu", os.O_CREAT | os.O_RDWR), fcntl.LOCK_EX)
if os.environ["TORCHELASTIC_RESTART_COUNT"] == "0":
    worker = os.fork()
    if not worker:
        os.setpgid(0, 0)
        os.closerange(1, 3)
        threading.Thread(target=hold).start()
        ctypes.CDLL(None).pthread_exit(None)
    while ") Z " not in pathlib.Path(f"/proc/{worker}/stat").read_text():
        time.sleep(0.02)
    print(worker, "ready", flush=True)
    sys.exit(int(sys.argv[2]))
"""


class ZombieTests(AgentTestCase):
    def start_job(self, code):
        self.directory = self.create_temp_dir()
        options = ("--max-restarts=1", "--stop-grace=600", "--no-python")
        job = self.command("launch", *options, sys.executable, "-c", PROGRAM, str(self.directory), str(code))
        job.wait_for_output(b"ready")
        self.worker = int(job.out.split()[0])
        return job

    def test_restart_leaves_the_wait_to_the_program(self):
        job = self.start_job(3)
        job.wait_for_output(b"restarted")
        self.assertEqual(find_zombies([os.getpid(), self.worker]), [self.worker])
        (self.directory / "release").touch()
        self.assertEqual(job.wait(), 0, job.err)
        self.assertNotIn("kill", job.err)

    def test_job_that_has_succeeded_does_not_wait(self):
        job = self.start_job(0)
        self.assertEqual(job.wait(), 0, job.err)
        self.assertEqual(find_zombies([self.worker]), [self.worker])
