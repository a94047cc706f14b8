"""Coordinator programs that never become ready. ``tests/real/flodl`` covers the real program."""

import signal

from tests.loopback.process import alive, until
from tests.support.coordinator_scripts import CoordinatorTestCase


class StartFailureTests(CoordinatorTestCase):
    def test_crash_reports_status_and_last_error_line(self):
        self.start_with(r'printf "token=$FLODL_JOIN_TOKEN. {x} \033[2J\n"; printf "first\nno dataset" >&2; exit 7')
        self.assertRegex(self.failure(), "code 7.*no dataset")
        self.assertIn(r"[coordinator] token=. {x} \x1b[2J", self.controller.log)

    def test_early_exit_with_zero_fails_the_run(self):
        self.start_with("exit 0")
        self.assertIn("code 0", self.failure())

    def test_removed_program_fails_the_run(self):
        self.start_with("exit 0")
        self.program.unlink()
        self.assertIn("code 127", self.failure())

    def test_child_processes_do_not_outlive_the_controller(self):
        for number in (signal.SIGTERM, signal.SIGKILL):
            with self.subTest(number.name):
                self.start_with("trap '' TERM; sleep 60 & echo $$ $! > pids; echo started; wait")
                self.form()
                self.controller.wait_for_log("[coordinator] started")
                pids = [int(pid) for pid in (self.controller.directory / "pids").read_text().split()]
                self.assertTrue(all(map(alive, pids)))
                self.controller.stop(number)
                until(lambda pids=pids: not any(map(alive, pids)), "the coordinator's exit")
