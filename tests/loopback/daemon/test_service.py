"""A controller that receives SIGHUP, or whose log is blocked."""

from __future__ import annotations

import fcntl
import os
import signal
from pathlib import Path

from flodl_tw.core.wire.messages import Accept, WorldFormed
from flodl_tw.forwarding.pipe_pool import F_SETPIPE_SZ
from tests.loopback.process import TWISTD, until
from tests.support.services import ServiceTestCase, twistd_after

TOKEN = "0f" * 16
NEW_TOKEN = "1e" * 16
CLUSTER = """\
cluster:
  controller:
    host: head
    join: {{discovery: true, min_rank_start: 8, token: {}}}
"""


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


class BlockedLogTests(ServiceTestCase):
    def test_blocked_log_does_not_block_joins_or_shutdown(self) -> None:
        read, write = os.pipe()
        self.addCleanup(os.close, read)
        fcntl.fcntl(write, F_SETPIPE_SZ, 4096)
        os.write(write, b"x" * 4096)
        stalled = twistd_after(f"exec > /proc/{os.getpid()}/fd/{write};")
        controller = self.serve("--min-rank-start", "99999", command=stalled)
        # Each join logs a line, and the total exceeds the pipe's capacity.
        for number in range(400):
            self.admit_host(controller, f"{number:0200}")
        self.assertEqual(controller.state()["joined_hosts"], 400)
        self.assertEqual(controller.stop(), -signal.SIGTERM)
