"""systemd socket activation and notifications."""

from __future__ import annotations

import socket
import sys
import tempfile
from pathlib import Path

from tests.loopback.agents import Command
from tests.loopback.process import LOOPBACK, TWISTD, WAIT, ProcessTestCase

# Passes sockets to a program as a systemd .socket unit does.
ACTIVATE = """
import os, socket, sys
for index, kind in enumerate(sys.argv[1].split(",")):
    sock = socket.socket(type=getattr(socket, kind))
    sock.bind(("127.0.0.1", 0))
    if kind == "SOCK_STREAM":
        sock.listen()
        print(sock.getsockname()[1], file=open("bound", "w"))
    os.dup2(sock.detach(), 3 + index)
    # dup2 leaves close-on-exec set if the socket already had this number.
    os.set_inheritable(3 + index, True)
count = str(index + 1)
os.environ.update(LISTEN_PID=str(os.getpid()), LISTEN_FDS=count)
if sys.argv[2] == "named":
    os.environ["LISTEN_FDNAMES"] = ":".join("x" * (index + 1))
os.execv(sys.argv[3], sys.argv[3:])
"""


def activated(kinds: str, names: str = "named") -> tuple[str, ...]:
    """Return a command that starts ``twistd`` with sockets of these types."""
    return (sys.executable, "-c", ACTIVATE, kinds, names, *TWISTD)


class SocketActivationTests(ProcessTestCase):
    def test_controller_uses_the_inherited_socket(self) -> None:
        # systemd sets LISTEN_FDNAMES, but systemd-socket-activate does not.
        for names in ("named", "nameless"):
            with self.subTest(names):
                controller = self.start(command=activated("SOCK_STREAM", names))
                self.assertEqual(controller.port, int((controller.directory / "bound").read_text()))
                self.admit_host(controller, "gpu-a")

    def test_unusable_sockets_are_a_one_line_error(self) -> None:
        for kinds, reason in (
            ("SOCK_DGRAM", "not a listening TCP socket"),
            ("SOCK_STREAM,SOCK_STREAM", "on one socket"),
        ):
            with self.subTest(kinds=kinds):
                controller = self.launch(command=activated(kinds))
                self.assertEqual(controller.wait(), 2)
                self.assertRegex(controller.stderr, rf"\Aflodl-controller: LISTEN_FDS .*{reason}.*\n\Z")


class NotificationTests(ProcessTestCase):
    def setUp(self) -> None:
        temp_dir = tempfile.TemporaryDirectory(prefix="flodl-tw-")
        self.addCleanup(temp_dir.cleanup)
        path = str(Path(temp_dir.name, "notify"))
        self.manager = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
        self.addCleanup(self.manager.close)
        self.manager.settimeout(WAIT)
        self.manager.bind(path)
        self.environ = {"NOTIFY_SOCKET": path, "WATCHDOG_USEC": "20000"}

    def assert_ready_then_watchdog(self) -> None:
        self.assertEqual([self.manager.recv(99) for _ in range(4)], [b"READY=1", *[b"WATCHDOG=1"] * 3])

    def test_controller_notifies_once_listening(self) -> None:
        controller = self.start(environ=self.environ)
        self.assert_ready_then_watchdog()
        self.assertEqual(controller.state()["phase"], "waiting")

    def test_agent_notifies_and_hides_the_socket_from_ranks(self) -> None:
        controller = self.start("--target-ranks", "1")
        argv = ("join", f"{LOOPBACK}:{controller.port}", "--nproc", "1", "--", "env")
        agent = Command(*argv, environ=self.environ)
        self.addCleanup(agent.close)
        self.assert_ready_then_watchdog()
        self.assertEqual(agent.wait(), 0, agent.err)
        self.assertIn(b"WORLD_SIZE=1", agent.out)
        self.assertNotRegex(agent.out, b"NOTIFY|WATCHDOG")
