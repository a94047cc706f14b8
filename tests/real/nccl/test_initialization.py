"""Only the user's program initializes CUDA: doing so earlier fixes the visible devices and breaks forked ranks."""

from __future__ import annotations

import os
import re
import signal
import time

from flodl_tw.agent.warm.starter import POLL_SECS
from tests.loopback.process import until
from tests.real.nccl import cases
from tests.real.nccl.library import list_initialized
from tests.real.torch.cases import LONG
from tests.support.full import full_only
from tools.torch_env import OLDEST


class InitializationTests(cases.NcclTestCase):
    def run_until_hang(self, *arguments):
        command = self.run_world("-n", "2", "--hang-timeout=3", program=self.program("idle.py", *arguments))
        self.assertNotEqual(command.wait(LONG), 0)
        # This shows that the probe has read the counters and the stack.
        self.assertIn("wait_for_data", command.err)

    def test_probe_does_not_initialize_cuda(self):
        self.run_until_hang()
        self.assertEqual(list_initialized(self.device_dir), set())

    def test_device_records_ranks_that_only_count_gpus(self):
        self.run_until_hang("count")
        self.assertEqual(len(list_initialized(self.device_dir)), 2)

    def test_warm_restart_runs_nccl_and_fork_server_does_not_initialize_cuda(self):
        command = self.run_world("-n", "2", "--max-restarts=1", "--warm-restart", program=self.program("restart.py"))

        def has_server():
            self.assertEqual((command.process.poll(), command.lines("will be cold")), (None, []), command.err)
            # The agent replaces the server when it reads the script's variables.
            time.sleep(4 * POLL_SECS)
            return bool(set(map(int, re.findall(r"ready \(PID ([0-9]+)", command.err))) & set(command.children()))

        until(lambda: len(self.read_reports(command)) == 2 or command.lines("exited with"), "round 0", LONG)
        until(has_server, "the fork server", LONG)
        os.kill(self.read_reports(command)[0]["pid"], signal.SIGKILL)
        reports = self.wait_for_reports(command)
        self.assertEqual([report["is_warm"] for report in reports], [False, True] * 2, command.err)
        self.assertEqual({(report["had_cuda"], report["has_cuda"]) for report in reports}, {(False, True)})
        self.assertEqual(list_initialized(self.device_dir), {report["pid"] for report in reports})


@full_only
class OldestInitializationTests(InitializationTests):
    version = OLDEST
