"""A launcher that runs out of file descriptors while its ranks are running."""

import os
import re
import resource
import signal
import sys
from unittest import skipUnless

from tests.loopback.agents import PYTHON, AgentTestCase
from tests.support.fake_packages import PACKAGES

HANGING = f"""
import os, sys, time
{PACKAGES["torch/distributed/distributed_c10d.py"]}
sys.modules["torch.distributed.distributed_c10d"] = sys.modules[__name__]
init_process_group()
while Group.polls < 2:
    time.sleep(0.05)
print("PID", os.getpid(), "is running", flush=True)
Group._get_sequence_number_for_group = lambda self: Group.polls
time.sleep(300)
"""
# Like timeout(1), this wrapper gives its command a process group of its own.
WRAPPER = (*PYTHON, "import os, subprocess, sys; subprocess.run(sys.argv[1:], preexec_fn=os.setpgrp)")
SAVING = """
import os, sys, threading, time
sys.stderr = sys.stdout  # The tests take a traceback on stderr for an internal error.

def write(secs):
    with open("checkpoint", "ab", buffering=0) as file:
        for _ in range(2 * secs):
            file.write(bytes(4096))
            time.sleep(0.5)

def save():
    write(3)  # The agent needs a descriptor to notice the exception.
    print("PID", os.getpid(), "is running", flush=True)
    write(15)
    print("saved", flush=True)

threading.Thread(target=save).start()
raise RuntimeError("bad batch")
"""


@skipUnless(hasattr(resource, "prlimit"), "needs prlimit")
class NoFreeDescriptorTests(AgentTestCase):
    def launch(self, option, *program):
        """Return a job that has used up its descriptors, and the PID of its interpreter."""
        job = self.command("launch", "--stop-grace=1", option, "--no-python", *program)
        job.wait_for_output(b"is running")
        pid = int(re.search(rb"PID (\d+)", job.out)[1])
        self.kill_on_cleanup(pid)

        used = set(map(int, os.listdir(f"/proc/{job.pid}/fd")))
        lowest_free = min(set(range(len(used) + 1)) - used)
        resource.prlimit(job.pid, resource.RLIMIT_NOFILE, (lowest_free, lowest_free))
        return job, pid

    def test_hung_rank_is_stopped_and_is_the_cause(self):
        for wrapper in ((), WRAPPER):
            job, pid = self.launch("--hang-timeout=3", *wrapper, sys.executable, "-c", HANGING)
            self.assertEqual(job.wait(), 1, job.err)
            self.assertIn("hung", job.cause)
            self.wait_for_exits([pid], 5)

    def test_signal_stops_the_job(self):
        job, pid = self.launch("--max-restarts=0", *WRAPPER, sys.executable, "-c", HANGING)
        job.send_signal(signal.SIGTERM)
        self.assertEqual(job.wait(), 143, job.err)
        self.wait_for_exits([pid], 5)

    def test_save_after_an_exception_is_not_taken_for_a_stuck_exit(self):
        job, _ = self.launch("--max-restarts=0", sys.executable, "-c", SAVING)
        self.assertEqual(job.wait(), 1, job.err)
        self.assertIn(b"saved", job.out)
