"""The probe in real ranks, with a stand-in for torch's counters."""

import json
import os
import re
import sys
from unittest import skipUnless

from flodl_tw.agent.workers.process_usage import read_written_bytes
from tests.loopback.agents import AgentTestCase
from tests.support.machine import hide_gpus

PRELUDE = """
import ctypes, os, signal, sys, time, types

class Group:
    _device_types = ()
    def _get_sequence_number_for_group(self):
        polls.append(1)
        return 1

def hang(fault):
    while not polls:
        time.sleep(0.05)
    time.sleep(0.1)
    signal.signal(signal.SIGTERM, signal.SIG_IGN)
    mutex = ctypes.create_string_buffer(64)
    while True:
        os.kill(os.getpid(), signal.SIGSTOP) if fault == "stop" else ctypes.PyDLL(None).pthread_mutex_lock(mutex)

polls = []
world = types.SimpleNamespace(pg_names={Group(): "0"}, pg_group_ranks={})
sys.modules["torch.distributed.distributed_c10d"] = types.SimpleNamespace(_world=world)
"""
HANGING = PRELUDE + 'hang(sys.argv[1]) if os.environ["RANK"] == "1" else time.sleep(600)'
AWAITING = """
import concurrent.futures, multiprocessing, queue, threading
def read_sample():
    time.sleep(600)
LOADER = '''
class Loader:
    _task_info, _rcvd_idx = {7: (1,)}, 7
    def __init__(self):
        self._workers = [multiprocessing.get_context("fork").Process(target=f) for f in (signal.pause, read_sample)]
        for worker in self._workers:
            worker.start()
    def _get_data(self):
        time.sleep(600)
'''
exec(compile(LOADER, "/site-packages/torch/utils/data/dataloader.py", "exec"))
thread = threading.Thread(target=read_sample)
[
    lambda: Loader()._get_data(),
    lambda: thread.start() or thread.join(),
    lambda: thread.start() or queue.Queue().get(),
    lambda: concurrent.futures.ThreadPoolExecutor().submit(read_sample).result(),
][int(os.environ["RANK"])]()
"""
PARTING = """
subgroup, default = Group(), next(iter(world.pg_names))
world.default_pg, world.pg_group_ranks = default, {default: range(3), subgroup: [2, 1]}
exec(compile("def barrier(group): time.sleep(600)", "/site-packages/torch/distributed/distributed_c10d.py", "exec"))
exec(compile("def nest(n, f): nest(n - 1, f) if n else f()", "/site-packages/torch/nn/module.py", "exec"))
def synchronize(group):
    nest(200, lambda: barrier(group))
def clean_up():
    try:
        raise MemoryError("private text")
    finally:
        synchronize(subgroup)
def train():
    synchronize(default)
clean_up() if os.environ["RANK"] == "1" else train()
"""
THREADED = """
import threading
exec(compile("def barrier(): time.sleep(600)", "/site-packages/torch/distributed/distributed_c10d.py", "exec"))
def save():
    barrier()
def log():
    while True:
        print("alive", flush=True) or time.sleep(0.1)
for target in (save, log):
    threading.Thread(target=target, daemon=True).start()
barrier()
"""
WRITING = """
with open(os.devnull, "wb", buffering=0) as file:
    while len(polls) < 7:
        file.write(b"x" * int(os.environ["RANK"]))
        time.sleep(0.05)
    print("worked", flush=True)
time.sleep(600)
"""
WORKING = """
import subprocess
def move():
    for _ in range(10):
        count = len(polls)
        exec(compile("while len(polls) == count: time.sleep(0.05)", f"step{count}.py", "exec"), globals(), locals())
def compute_in_child():
    code = "import time\\nend = time.monotonic() + 10\\nwhile time.monotonic() < end: bytearray(1 << 26)"
    subprocess.run([sys.executable, "-c", code])
if os.environ["RANK"] == "1":
    globals()[sys.argv[1]]()
    print("worked", flush=True)
time.sleep(600)
"""
ALONE = """
for step in range(25):
    print(step) or time.sleep(0.2)
print("worked")
time.sleep(600)
"""
OBSERVING = """
import json, os, signal, sys, threading, time
print(json.dumps([sorted(os.environ), os.environ["PYTHONPATH"], sys.path, sys.modules["sitecustomize"].OWNER]))
print(threading.active_count())
signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGUSR1])
os.kill(os.getpid(), signal.SIGUSR1)
time.sleep(0.1)
print(signal.sigwait([signal.SIGUSR1]))
os.closerange(3, 64)
for number in range(3, 64):
    os.dup2(1, number)
time.sleep(1.2)
sys.exit(7)
"""


class ProbeTests(AgentTestCase):
    def start(self, *options, program, **kwargs):
        return self.command("run", *options, "--", sys.executable, "-c", *program, **kwargs)

    def test_unresponsive_rank_is_located_and_killed(self):
        # A py-spy that succeeds replaces faulthandler.
        py_spy = self.create_temp_dir() / "py-spy"
        threads = [{"os_thread_id": None, "frames": [{"name": "hang", "filename": "/x/spied.py", "line": 5}]}]
        py_spy.write_text(f"#!/bin/sh\necho '{json.dumps(threads)}'\n")
        py_spy.chmod(0o755)
        options = "-n", "2", "--hang-timeout", "3"
        runs = {
            r"is unresponsive\n.* at +<string>:\d+ in hang": self.start(*options, program=(HANGING, "gil")),
            r"or debugger\n.* at .*:\d+ in hang": self.start(
                *options, program=(HANGING, "stop"), environ={"PATH": hide_gpus(str(py_spy.parent))}
            ),
        }
        for finding, run in runs.items():
            self.assertEqual(run.wait(), 1)
            self.assertRegex(run.cause, finding)
            self.assertIn("killing rank 1", run.err)

    def test_hang_shows_the_line_of_the_awaited_worker_or_thread(self):
        run = self.start("-n", "4", "--hang-timeout", "2", program=[PRELUDE + AWAITING])
        self.assertEqual(run.wait(), 1)
        message = run.cause
        self.assertEqual(len(re.findall(r"with a DataLoader worker at \S+ in read_sample", message)), 1, run.err)
        self.assertEqual(len(re.findall(r"with a thread at \S+ in read_sample", message)), 3, run.err)

    def test_hang_in_a_deep_stack_shows_callers_exception_and_group(self):
        run = self.start("-n", "3", "--hang-timeout", "2", program=[PRELUDE + PARTING])
        self.assertEqual(run.wait(), 1)
        self.assertRegex(
            " ".join(run.cause.split()),
            r"rank 1 waits at .* in clean_up while handling MemoryError from \S+ in the group of ranks 1-2 "
            r"ranks 0, 2 wait at .* in train in the group of all ranks",
        )
        self.assertNotIn("private text", run.cause)

    def test_hang_shows_a_thread_in_a_collective_and_is_not_delayed_by_one_that_logs(self):
        run = self.start("-n", "2", "--hang-timeout", "3", program=[PRELUDE + THREADED])
        self.assertEqual(run.wait(), 1)
        self.assertIn("(--hang-timeout); no collective was issued", run.cause)
        self.assertRegex(run.cause, r"another thread of ranks 0-1 waits at \S+ in save")
        self.assertNotIn("in log", run.cause)

    @skipUnless(read_written_bytes(os.getpid()) is not None, "the kernel does not count a thread's writes")
    def test_ranks_are_hung_only_when_they_stop_writing(self):
        run = self.start("-n", "2", "--hang-timeout", "4", program=[PRELUDE + WRITING])
        self.assertEqual(run.wait(), 1)
        self.assertIn(b"worked", run.out)

    @skipUnless(os.path.exists("/proc/thread-self/children"), "the kernel does not list a thread's children")
    def test_silent_ranks_are_hung_only_when_they_stand_still(self):
        options = "-n", "2", "--hang-timeout", "7"
        runs = [self.start(*options, program=[PRELUDE + WORKING, work]) for work in ("move", "compute_in_child")]
        for run in runs:
            self.assertEqual(run.wait(), 1)
            self.assertIn(b"worked", run.out)
            self.assertIn("(--hang-timeout)", run.cause)

    def test_only_rank_is_hung_only_when_it_stops_working(self):
        run = self.start("-n", "1", "--hang-timeout", "2", program=[PRELUDE + ALONE])
        self.assertEqual(run.wait(), 1)
        self.assertIn(b"worked", run.out)
        self.assertIn("hung: no progress for", run.cause)
        self.assertNotIn("collective", run.cause)

    def test_program_behaves_the_same_with_and_without_the_probe(self):
        site = self.create_temp_dir()
        (site / "sitecustomize.py").write_text("OWNER = 'user'")
        probed, plain = (
            self.start("-n", "1", *flags, program=[OBSERVING], environ={"PYTHONPATH": str(site)})
            for flags in ((), ("--no-probe",))
        )
        self.assertEqual((probed.wait(), plain.wait()), (7, 7), probed.err)
        self.assertEqual((probed.out, probed.lines(":r0]")), (plain.out, []))

    def test_hang_timeout_needs_the_probe(self):
        run = self.start("-n", "1", "--no-probe", "--hang-timeout", "5m", program=["pass"])
        self.assertEqual(run.wait(), 2)
        self.assertIn("needs the progress probe", run.err)
