"""The plugin under ``twist``, Twisted's other runner."""

from __future__ import annotations

import io
import json
import os
import signal
import sys
from pathlib import Path

from twisted.logger import eventsFromJSONLogFile, formatEvent

from flodl_tw.core.wire.messages import WorldFormed
from tests.loopback.agents import AgentTestCase, script
from tests.loopback.process import Twistd, until

TWIST = (sys.executable, script("twist"))


def read_text(path: Path) -> str:
    return path.read_text() if path.exists() else ""


class TwistTests(AgentTestCase):
    def launch_twist(self, *options: str, twist: tuple[str, ...] = ()) -> Twistd:
        # twist stays in the foreground without -n, which only ``daemonize`` omits.
        controller = self.launch(*options, command=(*TWIST, *twist), daemonize=True)
        controller.is_daemon = False
        return controller

    def start_twist(self, *options: str, twist: tuple[str, ...] = ()) -> Twistd:
        return self.launch_twist(*options, twist=twist).listening()

    def finish_run(self, controller: Twistd, code: int) -> int:
        host = self.admit_host(controller, "gpu-a")
        self.assertIsInstance(host.next(), WorldFormed)
        host.exit_all(code)
        host.close()
        return controller.wait()

    def test_successful_run_exits_0_and_logs_twisted_json_by_default(self) -> None:
        controller = self.start_twist("--target-ranks", "1")
        self.assertEqual(self.finish_run(controller, 0), 0)
        text = "\n".join(map(formatEvent, eventsFromJSONLogFile(io.StringIO(controller.log))))
        self.assertRegex(text, f"(?s)listening on 127.0.0.1:{controller.port};.*joined: 'gpu-a'.*the run is done")
        self.assertEqual(controller.stderr, "")

    def test_failed_run_exits_1_and_log_level_filters_the_text_log(self) -> None:
        controller = self.start_twist("--target-ranks", "1", twist=("--log-format=text", "--log-level=warn"))
        self.assertEqual(self.finish_run(controller, 3), 1)
        self.assertRegex(controller.log, r"(?m)^\S+ \[flodl_tw\S+\] the run has failed")
        self.assertNotIn("listening on", controller.log)

    def test_sigterm_aborts_the_run_and_the_plugins_log_format_takes_precedence(self) -> None:
        controller = self.start_twist("--log-format=json", twist=("--log-format=text", "--log-file=+"))
        host = self.admit_host(controller, "gpu-a")
        controller.send_signal(signal.SIGTERM)
        self.assert_aborted(host, "controller.*stopped")
        self.assertEqual(controller.wait(), -signal.SIGTERM)
        self.assertIn("gpu-a", [json.loads(line).get("host") for line in controller.stderr.splitlines()])
        self.assertEqual(controller.log, "")

    def test_sighup_reopens_the_log_file(self) -> None:
        controller = self.start_twist("--log-format=text", twist=("--log-file=twist.log",))
        path = controller.directory / "twist.log"
        until(lambda: "listening on" in read_text(path), "the first log lines")
        controller.state()  # The response shows that the reactor is running.
        path.rename(path.with_suffix(".old"))
        controller.send_signal(signal.SIGHUP)
        until(path.exists, "the new log file")
        self.assertEqual(controller.stop(signal.SIGINT), -signal.SIGINT)
        self.assertIn("SIGINT", path.read_text())

    def test_new_log_file_is_private_and_an_older_one_keeps_its_mode(self) -> None:
        self.addCleanup(os.umask, os.umask(0o022))
        directory = self.create_temp_dir()
        for name, mode, modified_at in (("older.log", 0o644, 0), ("prepared.log", 0o640, 1 << 32)):
            (directory / name).touch(mode)
            os.utime(directory / name, (modified_at, modified_at))
        for name, mode in (("new.log", 0o600), ("older.log", 0o644), ("prepared.log", 0o640)):
            path = directory / name
            self.start_twist("--log-format=text", twist=(f"--log-file={path}",))
            until(lambda path=path: "listening on" in read_text(path), "the first log lines")
            self.assertEqual(path.stat().st_mode & 0o777, mode, name)

    def test_full_log_pipe_does_not_block_the_controller(self) -> None:
        path = self.create_temp_dir() / "pipe"
        os.mkfifo(path)
        descriptor = os.open(path, os.O_RDWR | os.O_NONBLOCK)
        self.addCleanup(os.close, descriptor)
        os.write(descriptor, bytes(1 << 20))
        controller = self.start_twist("--target-ranks", "1", twist=(f"--log-file={path}",))
        self.assertEqual(self.finish_run(controller, 0), 0)

    def test_bad_option_exits_2(self) -> None:
        controller = self.launch_twist("--target-ranks", "many")
        self.assertEqual(controller.wait(), 2)
        self.assertRegex(controller.stderr, r"\Aflodl-controller: --target-ranks .*many.*\n\Z")
