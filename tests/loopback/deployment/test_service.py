"""A controller started by shells, containers, service managers and schedulers."""

from __future__ import annotations

import os
import signal
import subprocess
import tempfile
from pathlib import Path

from tests.loopback.agents import Command
from tests.loopback.process import LOOPBACK, TWISTD, until
from tests.loopback.users import require_other_user
from tests.support.capabilities import can_run
from tests.support.services import ServiceTestCase, twistd_after


class EnvironmentTests(ServiceTestCase):
    def test_controller_opens_dev_null_for_closed_stdio(self) -> None:
        controller = self.serve(command=twistd_after("exec <&- >&- 2>&-;"))
        self.assertEqual(controller.state()["phase"], "waiting")
        for number in range(3):
            self.assertEqual(os.readlink(f"/proc/{controller.pid}/fd/{number}"), "/dev/null")
        self.assertEqual(controller.stop(), -signal.SIGTERM)

    def test_agent_opens_dev_null_for_closed_stdio(self) -> None:
        controller = self.start("--target-ranks", "1")
        report = self.directory / "report"
        program = ("sh", "-c", 'for n in 0 1 2; do readlink /proc/$PPID/fd/$n; done >"$0"', str(report))
        closed = ("sh", "-c", 'exec "$@" <&- >&- 2>&-', "sh")
        agent = Command("join", f"{LOOPBACK}:{controller.port}", "--nproc", "1", "--", *program, wrapper=closed)
        self.addCleanup(agent.close)
        self.assertEqual((agent.wait(), report.read_text()), (0, "/dev/null\n" * 3))

    def test_logfile_may_be_a_piped_stdout(self) -> None:
        piped = twistd_after("mkfifo pipe; cat pipe & exec > pipe;")
        self.serve(command=(*piped, "--logfile", "/dev/stdout")).wait_for_log("the world forms")

    def test_unencodable_characters_are_escaped_in_the_log(self) -> None:
        controller = self.serve("--interface", LOOPBACK, PYTHONIOENCODING="latin-1")
        self.admit_host(controller, "gpu-\N{GREEK SMALL LETTER ALPHA}")
        controller.wait_for_log("gpu-\\u03b1")

    def test_unwritable_directory_is_a_one_line_error(self) -> None:
        other = TWISTD if os.geteuid() else (*require_other_user(), *TWISTD)
        self.directory.chmod(0o555)
        writable = Path(self.enterContext(tempfile.TemporaryDirectory()))
        writable.chmod(0o777)
        argv = ("flodl-controller", "--interface", LOOPBACK, "--port", "0", "--port-file")
        for twistd_options, port, named in (
            (("-n",), "/proc/port", f"--pidfile {self.directory}/twistd.pid"),
            (("--pidfile=",), f"{writable}/port", f"--logfile {self.directory}/twistd.log"),
            (("-n", "--pidfile="), "/proc/port", "--port-file /proc/port"),
        ):
            with self.subTest(options=twistd_options):
                done = subprocess.run(
                    [*other, *twistd_options, *argv, port], cwd=self.directory, capture_output=True, text=True
                )
                self.assertEqual((done.returncode, done.stdout), (2, ""))
                self.assertRegex(done.stderr, rf"\Aflodl-controller: {named}: .*written.*\n\Z")


class Pid1Tests(ServiceTestCase):
    """PID 1 ignores any signal that it has no handler for, even one that it sends itself."""

    CONTAINER = ("unshare", "-pf", "--mount-proc", "--kill-child")

    def setUp(self) -> None:
        super().setUp()
        if not can_run(*self.CONTAINER, "true"):
            self.skipTest("this user cannot create a PID namespace")

    def signal_pid_1(self, pid: int, number: int) -> None:
        """Signal the child of the ``unshare`` process ``pid``."""
        (first,) = Path(f"/proc/{pid}/task/{pid}/children").read_text().split()
        os.kill(int(first), number)

    def test_controller_exits_with_128_plus_the_signal(self) -> None:
        for number in (signal.SIGTERM, signal.SIGINT):
            controller = self.serve(command=(*self.CONTAINER, *TWISTD))
            host = self.admit_host(controller, "gpu-a")
            self.signal_pid_1(controller.pid, number)
            self.assertEqual(len(host.read_remaining()), 1)
            self.assertEqual(controller.wait(), 128 + number)

    def test_commands_exit_with_128_plus_the_signal(self) -> None:
        controller = self.serve()
        address = f"{LOOPBACK}:{controller.port}"
        for argv in (("status", "--watch", address), ("join", address, "--nproc", "1", "--", "true")):
            for number in (signal.SIGTERM, signal.SIGINT):
                with self.subTest(command=argv[0], signal=number.name):
                    command = Command(*argv, wrapper=self.CONTAINER)
                    self.addCleanup(command.close)
                    until(lambda command=command: command.out + command.err.encode(), "its first line")
                    self.signal_pid_1(command.pid, number)
                    self.assertEqual(command.wait(), 128 + number, command.err)

    def test_an_agent_reaps_the_orphans_of_its_ranks(self) -> None:
        controller = self.serve("--min-rank-start", "1", "--target-ranks", "1")
        # The rank runs until its orphan has been reaped.
        orphan = "(sleep 0 & echo $! >orphan); while [ -e /proc/$(cat orphan) ]; do sleep 0.1; done"
        argv = ("join", f"{LOOPBACK}:{controller.port}", "--nproc", "1", "--", "sh", "-c", orphan)
        agent = Command(*argv, wrapper=self.CONTAINER)
        self.addCleanup(agent.close)
        self.assertEqual(agent.wait(), 0, agent.err)
