"""A controller started by shells, containers, service managers and schedulers."""

from __future__ import annotations

import fcntl
import os
import signal
import subprocess
import tempfile
from pathlib import Path

from flodl_tw.core.wire.messages import Accept, WorldFormed
from tests.loopback.agents import Command
from tests.loopback.process import LOOPBACK, TWISTD, ProcessTestCase, Twistd, until
from tests.loopback.users import require_other_user
from tests.support.capabilities import can_run

TOKEN = "0f" * 16
NEW_TOKEN = "1e" * 16
CLUSTER = """\
cluster:
  controller:
    host: head
    join: {{discovery: true, min_rank_start: 8, token: {}}}
"""


class ServiceTestCase(ProcessTestCase):
    def setUp(self) -> None:
        temp_dir = tempfile.TemporaryDirectory(prefix="flodl-tw-")
        self.addCleanup(temp_dir.cleanup)
        self.directory = Path(temp_dir.name)

    def serve(self, *options: str, command: tuple[str, ...] = TWISTD, **environ: str) -> Twistd:
        controller = Twistd("--min-rank-start", "8", *options, command=command, environ=environ)
        self.addCleanup(controller.close)
        return controller.listening()


def twistd_after(script: str) -> tuple[str, ...]:
    """Return a shell command that runs ``script`` and then executes ``twistd``."""
    return ("sh", "-c", f'{script} exec "$@"', "sh", *TWISTD)


class SighupTests(ServiceTestCase):
    def test_sighup_stays_ignored_under_nohup(self) -> None:
        controller = self.serve(command=twistd_after("trap '' HUP;"))
        controller.send_signal(signal.SIGHUP)
        self.assertEqual(controller.state()["phase"], "waiting")
        ignored = next(
            line for line in Path(f"/proc/{controller.pid}/status").read_text().splitlines() if "Ign" in line
        )
        self.assertTrue(int(ignored.split()[1], 16) & 1 << signal.SIGHUP - 1)

    def test_sighup_reopens_a_rotated_log(self) -> None:
        log = self.directory / "log"
        controller = self.serve(command=(*TWISTD, "--logfile", str(log)))
        log.rename(self.directory / "log.1")
        self.assertFalse(log.exists())
        controller.send_signal(signal.SIGHUP)
        until(log.exists, "the log file")
        self.admit_host(controller, "gpu-a", 1)
        until(lambda: "gpu-a" in log.read_text(), "its next line")
        self.assertNotIn("gpu-a", (self.directory / "log.1").read_text())

    def test_old_log_is_kept_if_reopening_fails(self) -> None:
        (self.directory / "logs").mkdir()
        controller = self.serve(command=(*TWISTD, "--logfile", str(self.directory / "logs" / "log")))
        (self.directory / "logs").rename(self.directory / "moved")
        controller.send_signal(signal.SIGHUP)
        until(lambda: "cannot be reopened" in (self.directory / "moved" / "log").read_text(), "the warning")

    def test_sighup_reloads_the_token_file(self) -> None:
        self.check_token_reload("--token-file", "{}")

    def test_sighup_reloads_the_cluster_file_token(self) -> None:
        self.check_token_reload("--cluster", CLUSTER)

    def test_sighup_keeps_a_token_from_the_environment(self) -> None:
        file = self.directory / "cluster.yml"
        file.write_text(CLUSTER.format(NEW_TOKEN))
        controller = self.serve("--cluster", str(file), FLODL_JOIN_TOKEN=TOKEN)
        controller.send_signal(signal.SIGHUP)
        controller.wait_for_state(phase="waiting")
        self.assertIsInstance(self.connect_client(controller, token=bytes.fromhex(TOKEN)).join("gpu-a", 1), Accept)

    def check_token_reload(self, option: str, text: str) -> None:
        """Check that SIGHUP loads a valid token and ignores an invalid one. ``text`` is the file's template."""
        file = self.directory / "token"
        file.write_text(text.format(TOKEN))
        file.chmod(0o600)
        controller = self.serve(option, str(file), "--target-ranks", "8")
        first = self.connect_client(controller, token=bytes.fromhex(TOKEN))
        self.assertIsInstance(first.join("gpu-a", 4), Accept)
        file.write_text(text.format("none"))
        controller.send_signal(signal.SIGHUP)
        self.assertIn("keeping the current token", controller.wait_for_log(f"#warn] {option}"))
        file.write_text(text.format(NEW_TOKEN))
        controller.send_signal(signal.SIGHUP)
        controller.wait_for_log("reloaded the token")
        with self.assertRaises(EOFError):
            self.connect_client(controller, token=bytes.fromhex(TOKEN)).join("gpu-b", 4)
        second = self.connect_client(controller, token=bytes.fromhex(NEW_TOKEN))
        self.assertIsInstance(second.join("gpu-b", 4), Accept)
        for host in (first, second):
            self.assertIsInstance(host.next(), WorldFormed)
            host.exit_all(0)
            host.close()
        self.assertEqual(controller.wait(), 0)
        self.assertNotIn(NEW_TOKEN, controller.log)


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


class BlockedLogTests(ServiceTestCase):
    def test_blocked_log_does_not_block_joins_or_shutdown(self) -> None:
        read, write = os.pipe()
        self.addCleanup(os.close, read)
        fcntl.fcntl(write, fcntl.F_SETPIPE_SZ, 4096)
        os.write(write, b"x" * 4096)
        stalled = twistd_after(f"exec > /proc/{os.getpid()}/fd/{write};")
        controller = self.serve("--min-rank-start", "99999", command=stalled)
        # Each join logs a line, and the total exceeds the pipe's capacity.
        for number in range(400):
            self.admit_host(controller, f"{number:0200}")
        self.assertEqual(controller.state()["joined_hosts"], 400)
        self.assertEqual(controller.stop(), -signal.SIGTERM)
