"""A failing or hung disk does not delay a run."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import tempfile
import time
from pathlib import Path

from flodl_tw.core.wire.messages import WorldFormed
from tests.loopback.agents import SH
from tests.loopback.process import TWISTD, WAIT, ProcessTestCase, until
from tests.support.capabilities import can_run
from tests.support.ports import free_port


class BrokenDiskTests(ProcessTestCase):
    """Uses a private ext4 image that can be frozen or forced into an error state."""

    def setUp(self) -> None:
        mounted = (
            "mkdir disk && truncate -s 8M image && mkfs.ext4 -q image && mount -o loop,errors=remount-ro image disk"
        )
        with tempfile.TemporaryDirectory() as directory:
            command = ("unshare", "-m", *SH, mounted)
            if not can_run(*command, cwd=directory):
                self.skipTest("mounting a disk image needs root, loop devices and mkfs.ext4")
        self.controller = self.launch(
            *("--target-ranks=2", "--after-run=rearm", "--event-log=disk/events"),
            command=("unshare", "-m", *SH, f'{mounted} && exec "$@"', "sh", *TWISTD),
            port=free_port(),
            state_dir="disk/state",
        ).listening()
        self.disk = Path(f"/proc/{self.controller.pid}/root{self.controller.directory}/disk")

    def run_one(self) -> None:
        """Complete one run and assert that it did not block on the disk."""
        started_at = time.monotonic()
        hosts = [self.admit_host(self.controller, name) for name in ("gpu-a", "gpu-b")]
        for host in hosts:
            self.assertIsInstance(host.next(), WorldFormed)
            host.exit_all(0)
        for host in hosts:
            host.close()
        self.controller.wait_for_state(phase="waiting", joined_ranks=0)
        self.assertLess(time.monotonic() - started_at, WAIT / 2)

    def events(self) -> list[str]:
        return [json.loads(line)["event"] for line in (self.disk / "events").read_text().splitlines()]

    def test_runs_continue_after_read_only_remount(self) -> None:
        self.run_one()
        device = os.stat(self.disk).st_dev
        name = Path(f"/sys/dev/block/{os.major(device)}:{os.minor(device)}").resolve().name
        Path(f"/sys/fs/ext4/{name}/trigger_fs_error").write_text("a test")
        for _ in range(2):
            self.run_one()
        for path in ("/disk/events", "/runs/"):
            self.controller.wait_for_log(path)
        lines = [line for line in self.controller.log.splitlines() if "/disk/" in line]
        # At most one line per file: the event log, the run record and the run summary.
        self.assertLessEqual(len(lines), 3, lines)
        for line in lines:
            self.assertIn("Read-only file system", line)
        self.assertEqual(self.controller.stop(), -signal.SIGTERM)

    def test_hung_disk_does_not_block_run_or_lose_events(self) -> None:
        # The shell thaws the disk at EOF on stdin, even if this process is killed.
        script = f"fsfreeze -f {self.disk} && echo frozen && cat; fsfreeze -u {self.disk}"
        freezer = subprocess.Popen((*SH, script), stdin=subprocess.PIPE, stdout=subprocess.PIPE)
        self.addCleanup(freezer.communicate)
        assert freezer.stdout is not None
        self.assertEqual(freezer.stdout.readline(), b"frozen\n")
        self.run_one()
        self.assertEqual(self.events(), ["window-opened"])
        freezer.communicate()
        until(lambda: self.events().count("window-opened") == 2, "the queued events")
        self.assertEqual(self.events().count("host-joined"), 2)
