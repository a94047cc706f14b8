"""A job whose output is not read for a while, as under ``less``."""

from __future__ import annotations

import os
import signal
import sys
import time

from flodl_tw.agent.runner import FLUSH_SECS
from flodl_tw.agent.workers.processes import DRAIN_SECS
from tests.loopback.agents import SH, AgentTestCase
from tests.loopback.process import until

LINE = b"x" * 1023 + b"\n"
PRINT = f"""
import os, sys, types
class Group:  # A stand-in for a process group, so that --hang-timeout applies.
    _device_types = ()
    def _get_sequence_number_for_group(self):
        return step
step, world = 1, types.SimpleNamespace(pg_names={{Group(): "0"}}, pg_group_ranks={{}})
sys.modules["torch.distributed.distributed_c10d"] = types.SimpleNamespace(_world=world)
for step in range(1, int(sys.argv[1]) + 1):
    os.write(1, {LINE!r})
"""


class PausedReaderTests(AgentTestCase):
    def start_job(self, script, *options):
        reader, writer = os.pipe()
        environ = {"PY": sys.executable, "PRINT": PRINT}
        job = self.command("launch", *options, "--no-python", *SH, script, environ=environ, stdout=writer)
        os.close(writer)
        return job, self.enterContext(open(reader, "rb"))

    def test_nothing_is_lost_unless_the_launcher_is_signaled(self):
        # The jobs run together, because they only wait. The larger outputs leave data in the rank's own pipe.
        jobs = {count: self.start_job(f'$PY -c "$PRINT" {count}') for count in (200, 1110)}
        jobs[1120] = self.start_job('mkfifo fifo; cat fifo & $PY -c "$PRINT" 1120 >fifo')
        jobs[3000] = self.start_job('$PY -c "$PRINT" 3000', "--hang-timeout", "3")
        stopped, _ = self.start_job('$PY -c "$PRINT" 200')
        for job in (stopped, jobs[200][0]):
            job.wait_for_log("all ranks on this host exited with code 0")
        time.sleep(2 * FLUSH_SECS + DRAIN_SECS)
        self.assertIsNone(stopped.process.poll())
        stopped.send_signal(signal.SIGTERM)
        until(lambda: stopped.process.poll() is not None, "the signaled launcher to exit")
        for count, (job, output) in jobs.items():
            self.assertEqual((output.read().count(LINE), job.wait()), (count, 0), job.err)
