"""Machine faults: a full or read-only disk."""

from __future__ import annotations

import tempfile
from pathlib import Path

from flodl_tw.core.wire.messages import Accept, WorldFormed
from tests.loopback.agents import SH
from tests.loopback.process import TWISTD, ProcessTestCase, Twistd
from tests.support.capabilities import can_run
from tests.support.ports import free_port

TOKEN = "0f" * 16


class DiskTests(ProcessTestCase):
    """Uses a 256 KiB tmpfs in a private mount namespace."""

    def setUp(self) -> None:
        if not can_run("unshare", "-m", "mount", "-t", "tmpfs", "none", tempfile.gettempdir()):
            self.skipTest("this user cannot create a mount namespace")

    def launch_on_tmpfs(self, mode: str, *options: str) -> Twistd:
        mounted = f'mkdir disk && mount -t tmpfs -o size=256k,{mode} none disk && exec "$@"'
        command = ("unshare", "-m", *SH, mounted, "sh", *TWISTD, *options)
        environ = {"FLODL_JOIN_TOKEN": TOKEN}
        return self.launch(
            "--target-ranks=40", command=command, port=free_port(), state_dir="disk/state", environ=environ
        )

    def test_run_survives_full_disk_and_logging_resumes(self) -> None:
        controller = self.launch_on_tmpfs("rw", "--logfile=disk/log").listening()
        disk = Path(f"/proc/{controller.pid}/root{controller.directory}/disk")
        with self.assertRaises(OSError), (disk / "full").open("wb", buffering=0) as file:
            while file.write(bytes(512)):
                pass
        hosts = [self.connect_client(controller, token=bytes.fromhex(TOKEN)) for _ in range(40)]
        for number, host in enumerate(hosts):
            # Long host names overflow the log buffer.
            self.assertIsInstance(host.join(f"{number:0250}"), Accept)
        for host in hosts:
            self.assertIsInstance(host.next(), WorldFormed)
        (disk / "full").unlink()
        for host in hosts:
            host.exit_all(0)
        log = (disk / "log").open()
        self.addCleanup(log.close)
        for host in hosts:
            host.close()
        self.assertEqual(controller.wait(), 0)
        self.assertIn("the run is done", log.read())

    def test_read_only_state_dir_is_rejected_in_one_line(self) -> None:
        controller = self.launch_on_tmpfs("ro")
        self.assertEqual(controller.wait(), 2)
        self.assertRegex(controller.stderr, r"\Aflodl-controller: --state-dir .*Read-only file system.*\n\Z")
