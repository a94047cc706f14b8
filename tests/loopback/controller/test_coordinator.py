"""Coordinator programs that never become ready. ``tests/real/flodl`` covers the real program."""

import signal
import tempfile
from pathlib import Path

from tests.loopback.process import ProcessTestCase, alive, until

TOKEN = bytes(range(16))


class StartFailureTests(ProcessTestCase):
    def start_with(self, script, *options):
        self.program = Path(self.enterContext(tempfile.TemporaryDirectory()), "train")
        self.program.write_text(f'#!/bin/sh\n[ -z "$FLODL_INTERNAL_MODEL_SIG_PROBE" ] || exit\n{script}\n')
        self.program.chmod(0o755)
        options = ("--coordinator", str(self.program), "--target-ranks", "2", *options)
        self.controller = self.start(*options, environ={"FLODL_JOIN_TOKEN": TOKEN.hex()})

    def form(self):
        host = self.connect_client(self.controller, token=TOKEN)
        host.join("a", 2)
        return host

    def failure(self):
        (abort,) = self.form().read_remaining()
        self.assertEqual(self.controller.wait(), 1)
        return abort.reason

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

    def test_program_that_never_listens_is_killed(self):
        self.start_with("trap '' TERM; echo loading >&2; sleep 60", "--coordinator-timeout", "2")
        self.assertRegex(self.failure(), "--coordinator-timeout.*SIGKILL.*loading")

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
