"""Ranks that share one CPU, so that each gets less than the share of a core which counts as work by itself."""

import sys

from flodl_tw.agent.workers.work_meter import MIN_CPU_SECS
from tests.loopback.agents import AgentTestCase
from tests.support.fake_packages import PACKAGES

RANKS = round(1.6 / MIN_CPU_SECS)
PROGRAM = f"""
import hashlib, os, sys, time
{PACKAGES["torch/distributed/distributed_c10d.py"]}
sys.modules["torch.distributed.distributed_c10d"] = sys.modules[__name__]

def compute():
    os.sched_setaffinity(0, [max(os.sched_getaffinity(0))])
    end = time.monotonic() + 14
    # With one line, no output and no new memory, CPU time is the only sign of work. Like torch, it releases the GIL.
    while time.monotonic() < end: hashlib.pbkdf2_hmac("sha256", b"", b"", 50000)

def compute_in_child():
    if not os.fork():
        compute()
        os._exit(0)
    os.wait()

init_process_group()
while Group.polls < 3:
    time.sleep(0.05)
Group._get_sequence_number_for_group = lambda self: 1000
globals()[sys.argv[1]]()
print("computed", flush=True)
time.sleep(600)
"""


class StarvedRankTests(AgentTestCase):
    def assert_hung_only_after(self, function):
        options = (f"--nproc={RANKS}", "--hang-timeout=8")
        job = self.command("run", *options, "--", sys.executable, "-c", PROGRAM, function)
        self.assertEqual(job.wait(), 1, job.err)
        self.assertEqual(job.out.count(b"computed"), RANKS, job.err)
        self.assertIn("(--hang-timeout)", job.cause)

    def test_ranks_are_hung_only_when_they_stop_computing(self):
        self.assert_hung_only_after("compute")

    def test_ranks_are_hung_only_when_their_children_stop_computing(self):
        self.assert_hung_only_after("compute_in_child")
