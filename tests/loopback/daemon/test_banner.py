"""The lines that a daemonizing ``twistd`` prints before it forks."""

from __future__ import annotations

import os
import shlex
import signal
import subprocess
import sys

from tests.loopback.agents import SH, TOKEN, AgentTestCase
from tests.loopback.process import TWISTD, WAIT, Twistd, environment
from tests.support.ports import free_port

START_SERVICES = """
from twisted.logger import formatEvent, globalLogPublisher
from twisted.scripts import twistd
from flodl_tw import tap

runner = twistd.ServerOptions()
runner.parseOptions()
banner = tap.makeService(runner.subOptions).getServiceNamed("banner")
globalLogPublisher.addObserver(lambda event: print(formatEvent(event)))
banner.startService()
"""


class BannerTests(AgentTestCase):
    def start_daemon(self, *options: str, twistd: tuple[str, ...] = (), **kwargs) -> Twistd:
        # The tests of other log destinations have no twistd.log to check for tracebacks.
        controller = Twistd(*options, daemonize=True, **{"command": (*TWISTD, *twistd), **kwargs})
        self.addCleanup(controller.close)
        self.assertEqual(controller.listening().wait(), 0)
        self.assertEqual((controller.directory / "out").read_text(), "")
        return controller

    def read_banner(self, controller: Twistd) -> list[str]:
        return [line.removeprefix("flodl-controller: ") for line in controller.stderr.splitlines()]

    def test_banner_names_the_address_token_log_and_stop_command(self) -> None:
        controller = self.start_daemon("--loopback-needs-token", "--log-format", "json")
        (token_file,) = controller.directory.glob("state/*/token")
        address, token, *_, log, stop = self.read_banner(controller)
        self.assertEqual(address, f"listening on 127.0.0.1:{controller.port}")
        self.assertTrue((controller.directory / token.removeprefix("hosts need the token in ")).samefile(token_file))
        self.assertNotIn(token_file.read_text().strip(), controller.stderr)
        self.assertEqual(log, f"logging to {controller.directory}/twistd.log")
        subprocess.run(["sh", "-c", stop.removeprefix("stop with: ")], check=True, timeout=WAIT)
        controller.wait_for_server_exit()

    def test_paths_do_not_depend_on_rundir(self) -> None:
        controller = self.start_daemon(twistd=("--rundir", "/", "--logfile", "other.log"))
        expected = [
            "hosts need no token",
            f"join with: flodl-tw join 127.0.0.1:{controller.port} -- PROGRAM",
            "training starts when the world forms: 5 min after startup, once it has at least 1 rank",
            "to start as soon as N ranks have joined, restart this controller with --target-ranks N",
            f"dashboard: http://127.0.0.1:{controller.port}/?view={controller.read_view_key()}",
            "this controller exits when the run ends, or after 10 min if training has not started (--max-join-timeout)",
            f"logging to {controller.directory}/other.log",
            f"stop with: kill $(cat {controller.pidfile})",
        ]
        self.assertEqual(self.read_banner(controller)[1:], expected)
        self.assertTrue((controller.directory / "other.log").exists())

    def test_token_from_the_environment_is_named_by_its_variable(self) -> None:
        controller = self.start_daemon(environ={"FLODL_JOIN_TOKEN": TOKEN})
        self.assertEqual(self.read_banner(controller)[1], "hosts need the token in FLODL_JOIN_TOKEN")
        self.assertIn("--token-file FILE --", self.read_banner(controller)[2])

    def test_join_command_omits_a_path_that_only_the_controller_can_read(self) -> None:
        script = f'umask 077; echo {TOKEN} >token; exec "$@" 7<token'
        controller = self.start_daemon("--token-file", "/dev/fd/7", command=(*SH, script, "sh", *TWISTD))
        self.assertIn("--token-file FILE --", self.read_banner(controller)[2])

    def test_printed_command_joins_a_host(self) -> None:
        controller = self.start_daemon("--loopback-needs-token", "--target-ranks", "1", state_dir="Ann's state")
        join, start = self.read_banner(controller)[2:4]
        self.assertEqual(start, "training starts when the world forms: as soon as it has 1 rank")
        argv = shlex.split(join.removeprefix("join with: flodl-tw ").replace("-- PROGRAM", "--nproc 1 -- true"))
        agent = self.command(*argv)
        self.assertEqual(agent.wait(), 0, agent.err)

    def test_join_command_for_failover_is_followed_by_a_warning(self) -> None:
        controller = self.start_daemon("--resume-timeout", "600", port=free_port())
        self.assertRegex(controller.stderr, r"join with: .* --master-addr rank0 .*\n.*no authentication")

    def test_restored_run_is_not_said_to_start(self) -> None:
        options = ("--target-ranks", "1", "--resume-timeout", "600")
        environ = {"FLODL_JOIN_TOKEN": TOKEN}
        place = {"port": free_port(), "directory": self.create_temp_dir(), "environ": environ}
        first = self.start_daemon(*options, **place)
        self.assertIn("training starts", first.stderr)
        program = (*SH, "echo started; exec sleep 600")
        self.join(first.port, "a", "--master-addr=rank0", program=program, environ=environ).wait_for_output(b"started")
        first.send_signal(signal.SIGTERM)
        first.wait_for_server_exit()
        second = self.start_daemon(*options, **place)
        self.assertEqual(second.state()["phase"], "training")
        self.assertNotIn("training starts", second.stderr)

    def test_custom_logger_is_named_instead_of_a_file(self) -> None:
        controller = self.start_daemon(twistd=("--logger", "twisted.logger.LimitedHistoryLogObserver"))
        self.assertEqual(self.read_banner(controller)[-2], "logging to the observer given by --logger")
        self.assertFalse((controller.directory / "twistd.log").exists())

    def test_daemon_starts_if_the_banner_cannot_be_written(self) -> None:
        for redirection in (">&- 2>&-", "2>/dev/full"):
            with self.subTest(redirection=redirection):
                controller = self.start_daemon(command=("sh", "-c", f'exec "$@" {redirection}', "sh", *TWISTD))
                self.assertEqual(controller.state()["phase"], "waiting")

    def test_foreground_controller_only_logs_its_address(self) -> None:
        controller = self.start()
        # The port file appears before the reactor handles SIGTERM, and a thread writes the log.
        controller.wait_for_log("the world forms")
        controller.stop()
        self.assertEqual((controller.log.count("listening on"), controller.stderr), (1, ""))

    def read_uid_warnings(self, *arguments: str, **environ: str) -> tuple[int, int]:
        """Count the warnings about ``--uid`` on stderr and in the log. This stops before twistd needs root."""
        directory = self.create_temp_dir()
        argv = [sys.executable, "-c", START_SERVICES, *arguments, "--interface", "127.0.0.1", "--port-file", "port"]
        environ = environment({"HOME": str(directory), **environ})
        result = subprocess.run(argv, cwd=directory, env=environ, capture_output=True, text=True, timeout=WAIT)
        self.assertEqual(result.returncode, 0, result.stderr)
        return result.stderr.count("without --uid"), result.stdout.count("without --uid")

    def test_another_uid_cannot_write_the_history(self) -> None:
        plugin = ("--uid", str(os.geteuid() + 1), "flodl-controller", "--port", str(free_port()))
        self.assertEqual(self.read_uid_warnings(*plugin, "--state-dir", "state"), (1, 1))
        self.assertEqual(self.read_uid_warnings(*plugin, STATE_DIRECTORY="state"), (1, 1))
        self.assertEqual(self.read_uid_warnings("--nodaemon", *plugin, "--state-dir", "state"), (0, 1))

    def test_uid_needs_no_warning_without_a_history_or_another_user(self) -> None:
        own, other = str(os.geteuid()), str(os.geteuid() + 1)
        port = str(free_port())
        for uid, *options in ((own, port, "--state-dir", "state"), (other, port), (other, "0", "--state-dir", "state")):
            with self.subTest(uid=uid, options=options):
                self.assertEqual(self.read_uid_warnings("--uid", uid, "flodl-controller", "--port", *options), (0, 0))

    def test_refused_start_prints_no_banner(self) -> None:
        for flag in ("--logfile", "--rundir", "--chroot"):
            with self.subTest(flag=flag):
                controller = Twistd(daemonize=True, command=(*TWISTD, flag, "missing/name"))
                self.addCleanup(controller.close)
                self.assertEqual(controller.wait(), 2)
                self.assertRegex(controller.stderr, rf"\Aflodl-controller: {flag} .*missing/name: .*\n\Z")
