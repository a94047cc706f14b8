"""Real crashes in ranks that have many threads."""

import sys

from tests.loopback.agents import AgentTestCase

# Counts the probe's polls as torch's counters would.
PROGRAM = """
import ctypes, faulthandler, os, resource, sys, threading, time, types
resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
class Group:
    _device_types = ()
    def _get_sequence_number_for_group(self):
        polls.append(1)
        return len(polls)
if sys.argv[2:]:
    faulthandler.enable(open(sys.argv[2], "w"))
source = "def wait(depth): return wait(depth - 1) if depth else (ready.release(), time.sleep(600))"
exec(compile(source, "/site-packages/" + "storage/" * 20 + "session.py", "exec"))
ready, polls = threading.Semaphore(0), []
for _ in range(int(sys.argv[1])):
    threading.Thread(target=wait, args=(20,), daemon=True).start()
    ready.acquire()
world = types.SimpleNamespace(pg_names={Group(): "0"}, pg_group_ranks={})
sys.modules["torch.distributed.distributed_c10d"] = types.SimpleNamespace(_world=world)
while len(polls) < 2:
    time.sleep(0.05)
def train_step():
    os.write(2, b"  what():  CUDA error: uncorrectable ECC error encountered\\n")
    os.abort()
train_step()
"""


class CrashTests(AgentTestCase):
    def start(self, *arguments):
        return self.command("run", "-n", "1", "--", sys.executable, "-c", PROGRAM, *arguments)

    def test_abort_shows_the_reason_and_the_line(self):
        for run in [self.start(threads) for threads in ("32", "150")]:
            self.assertEqual(run.wait(), 134)
            self.assertIn("uncorrectable ECC error", run.cause)
            self.assertIn("in train_step", run.cause)

    def test_program_keeps_its_own_dump_file(self):
        dump = self.create_temp_dir() / "dump"
        self.assertEqual(self.start("150", str(dump)).wait(), 134)
        self.assertIn("Fatal Python error", dump.read_text())
