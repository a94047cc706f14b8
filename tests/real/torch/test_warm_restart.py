"""Ranks that are forked from a server with real torch behave like cold ones."""

from __future__ import annotations

import os
import re
import signal
import sys
import time

from flodl_tw.agent.warm.starter import POLL_SECS
from tests.loopback.process import until
from tests.real.torch import cases


class WarmRestartTests(cases.Newest):
    def test_warm_round_keeps_the_scripts_settings_and_draws_new_random_numbers(self) -> None:
        if sys.version_info < (3, 11):
            self.skipTest("restarts are cold on Python 3.10")
        command = self.run_world(
            "-n", "2", "--max-restarts=1", "--warm-restart", program=self.program("warm.py", fresh=True)
        )

        def has_server() -> bool:
            self.assertEqual((command.process.poll(), command.lines("will be cold")), (None, []), command.err)
            # The agent replaces the server when it reads the script's variables.
            time.sleep(4 * POLL_SECS)
            return bool(set(map(int, re.findall(r"ready \(PID ([0-9]+)", command.err))) & set(command.children()))

        until(lambda: len(self.read_reports(command)) == 2 or command.lines("exited with"), "round 0", cases.LONG)
        until(has_server, "the fork server", cases.LONG)
        os.kill(self.read_reports(command)[0]["pid"], signal.SIGKILL)
        reports = self.wait_for_reports(command)
        self.assertEqual([report["is_warm"] for report in reports], [False, True] * 2, command.err)
        self.assertEqual(len({draw for report in reports for draw in report["draws"]}), 8)
        for report in reports:
            self.assertEqual(report["settings"], ["INFO", True, str(command.directory / "inductor")])
            # Only rank 0 has the step file's variable.
            cold = reports[0] if report in reports[:2] else reports[2]
            self.assertEqual((report["threads"], report["variables"]), (1, cold["variables"]))
