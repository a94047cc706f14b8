"""Real ``flodl-tw`` processes, and a scripted stand-in for flodl's launcher.

Each command runs in a temporary directory. Cleanup kills it and its children's sessions by PID.
"""

from __future__ import annotations

import json
import os
import re
import select
import shlex
import shutil
import signal
import socket
import subprocess
import sys
import sysconfig
import tempfile
import time
from collections import deque
from collections.abc import Iterable, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

from flodl_tw.core.wire.framing import JOIN_MAGIC, ZERO_KEY, FrameKind, FrameReader
from flodl_tw.core.wire.messages import Abort, Accept, Hello, JoinMessage, Reject, WorldFormed, decode_join, encode_join
from tests.loopback.forking import can_fork, spawn, start_server
from tests.loopback.process import LOOPBACK, TWISTD_MODULES, ProcessTestCase, alive, until
from tests.support.transcripts import read_cause

COMMAND_TIMEOUT = 120.0
"""Default timeout in seconds, generous enough for a loaded machine."""
TOKEN = "0123456789abcdef" * 2
SALT = bytes(range(16))
PYTHON = (sys.executable, "-I", "-S", "-c")
"""The argv prefix for an inline Python program."""
QUOTED_PYTHON = shlex.quote(sys.executable)
"""The interpreter as a word of a shell command."""
SH = ("sh", "-c")
BASE = {"PATH": os.environ.get("PATH", os.defpath), "HOME": "/nonexistent", "LANG": "C.UTF-8"}
"""The base environment of every command. Nothing else is inherited."""
CPU_ONLY = {"CUDA_VISIBLE_DEVICES": ""}
"""For a test that reads all of stderr. On a machine with GPUs, ``--nproc`` would otherwise warn that it hides them."""
AGENT_MODULES = (
    "-OpenSSL",
    "flodl_tw.cli.main",
    "flodl_tw.cli.join",
    "flodl_tw.core.*",
    "ctypes",
    "flodl_tw.agent.runner",
    "flodl_tw.agent.gpu.*",
    "twisted.internet.epollreactor",
)
"""Modules that the fork server imports for an agent. Like ``flodl-tw join``, it hides OpenSSL from Twisted."""


def script(name: str) -> str:
    """Return the path of an installed console script."""
    return str(Path(sysconfig.get_path("scripts")) / name)


# Process inspection


def _stat(pid: int) -> list[str]:
    """Return the /proc/PID/stat fields from the state onward, or an empty list if there is no such process."""
    try:
        return Path(f"/proc/{pid}/stat").read_bytes().decode("latin-1").rpartition(")")[2].split()
    except OSError:
        return []


def start_ticks(pid: int) -> int:
    """Return the start time in clock ticks, or 0 if there is no such process."""
    fields = _stat(pid)
    return int(fields[19]) if fields else 0


def processes() -> dict[int, list[str]]:
    """Return the stat fields of every process, by PID."""
    found = {int(name): _stat(int(name)) for name in os.listdir("/proc") if name.isdecimal()}
    return {pid: fields for pid, fields in found.items() if fields}


def is_stopped(pid: int) -> bool:
    return _stat(pid)[:1] == ["T"]


def children_of(pid: int, *, zombies: bool = False) -> list[int]:
    """Return the live children of a process, or only its zombies."""
    return [child for child, fields in processes().items() if int(fields[1]) == pid and (fields[0] == "Z") is zombies]


def in_sessions(sessions: Iterable[int]) -> list[int]:
    """Return the live processes in these sessions."""
    wanted = set(sessions)
    return [pid for pid, fields in processes().items() if int(fields[3]) in wanted and fields[0] not in "ZX"]


def kill_all(seen: Mapping[int, int]) -> None:
    """Kill each PID whose start time still matches, which guards against PID reuse."""
    for pid, start_time in seen.items():
        if start_ticks(pid) == start_time and alive(pid):
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)


# Commands


class Command:
    """A ``flodl-tw`` process.

    ``stdin`` and ``stdout`` are file descriptors. ``wrapped`` is an argv prefix that execs the command. ``fresh``
    starts a new interpreter instead of forking. With a fork ``server``, ``wrapper`` is its interpreter.
    """

    def __init__(
        self,
        *argv: str,
        environ: Mapping[str, str] | None = None,
        stdout: int | None = None,
        stdin: int | None = None,
        name: str = "flodl-tw",
        wrapper: tuple[str, ...] = (),
        fresh: bool = False,
        server: str | None = None,
        cwd: Path | None = None,
    ) -> None:
        self._temp_dir = tempfile.TemporaryDirectory(prefix="flodl-tw-")
        self.directory = Path(self._temp_dir.name)
        self._out, self._err = self.directory / "out", self.directory / "err"
        self.started_at = time.monotonic()
        # Tests wait for routine lines, which launch and run omit by default.
        env = {**BASE, **({"LOGLEVEL": "INFO"} if argv[:1] in (("launch",), ("run",)) else {}), **(environ or {})}
        if not (wrapper or fresh) and can_fork(environ):
            is_agent = argv[:1] == ("join",) and "--check" not in argv
            wrapper, server = (sys.executable,), start_server(*(AGENT_MODULES if is_agent else TWISTD_MODULES))
        out = self._out if stdout is None else stdout
        self._out.touch()
        self.process = spawn(
            # If the interpreter's path is long or has a space, the script's first line starts a shell, which sets PWD.
            [*(wrapper or [sys.executable]), script(name), *argv],
            server,
            cwd=cwd or self.directory,
            env=env,
            stdin=stdin,
            stdout=out,
            stderr=self._err,
        )

    @property
    def pid(self) -> int:
        return self.process.pid

    @property
    def out(self) -> bytes:
        return self._out.read_bytes()

    @property
    def err(self) -> str:
        return self._err.read_bytes().decode("utf-8", "backslashreplace")

    @property
    def cause(self) -> str:
        return read_cause(self.err)

    def lines(self, text: str) -> list[str]:
        """Return the stderr lines that contain ``text``."""
        return [line for line in self.err.splitlines() if text in line]

    def wait_for_log(self, text: str, seconds: float = COMMAND_TIMEOUT) -> str:
        """Wait for a stderr line that contains ``text``, and return the first."""
        until(lambda: self.lines(text) or self.process.poll() is not None, text, seconds)
        found = self.lines(text)
        if not found:
            raise AssertionError(f"the command exited with {self.process.returncode} without {text!r}: {self.err}")
        return found[0]

    def wait_for_port(self) -> int | None:
        """Wait for the dashboard's link, and return its port."""
        return urlsplit(self.wait_for_log("dashboard: ").split()[-1]).port

    def wait_for_output(self, text: bytes, seconds: float = COMMAND_TIMEOUT) -> None:
        """Wait until stdout contains ``text``."""
        until(lambda: text in self.out, repr(text), seconds)

    def wait(self, seconds: float = COMMAND_TIMEOUT) -> int:
        """Wait for the process to exit, and return its status (-N for signal N)."""
        try:
            return self.process.wait(seconds)
        except subprocess.TimeoutExpired:
            raise AssertionError(f"the command did not exit within {seconds} s: {self.err}") from None

    def send_signal(self, number: int) -> None:
        os.kill(self.pid, number)

    @property
    def elapsed(self) -> float:
        return time.monotonic() - self.started_at

    def children(self) -> list[int]:
        """Return the PIDs of the guardian and the running ranks."""
        return children_of(self.pid)

    def guardian(self) -> int:
        """Wait for the guardian to start, and return its PID."""
        return until(lambda: next(filter(_is_guardian, self.children()), 0), "a guardian", COMMAND_TIMEOUT)

    def resident_mib(self) -> float:
        """Return the anonymous resident memory. The kernel may drop and reload file pages at any time."""
        assert isinstance(self.process, subprocess.Popen), "start the process with fresh=True to measure its memory"
        lines = Path(f"/proc/{self.pid}/status").read_text().splitlines()
        return int(next(line for line in lines if line.startswith("RssAnon")).split()[1]) / 1024

    def close(self) -> None:
        """Kill the process and its children's sessions, and remove its directory."""
        if self.process.poll() is None:
            # A child that started during the scan would survive, and write to a directory that is being removed.
            with suppress(ProcessLookupError):
                self.send_signal(signal.SIGSTOP)
            left = in_sessions([self.pid, *self.children()])
            seen = {pid: start_ticks(pid) for pid in left}
            prefixes = set(filter(None, map(_read_error_prefix, left)))
            self.process.kill()
            self.process.wait()
            kill_all(seen)
            # The guardian would have done this.
            for prefix in prefixes:
                for directory in prefix.parent.glob(f"{prefix.name}*"):
                    shutil.rmtree(directory, ignore_errors=True)
        self._temp_dir.cleanup()


def _read_error_prefix(pid: int) -> Path | None:
    """Return the common prefix of an agent's error directories, if ``pid`` is its guardian."""
    with suppress(OSError):
        argv = Path(f"/proc/{pid}/cmdline").read_bytes()
        if match := re.search(rb"guardian\.py\0[^\0]*\0([^\0]*/flodl-tw-errors-[0-9a-f]+-)\0", argv):
            return Path(os.fsdecode(match[1]))
    return None


def _is_guardian(pid: int) -> bool:
    try:
        return b"guardian.py" in Path(f"/proc/{pid}/cmdline").read_bytes()
    except OSError:
        return False


# A fake flodl launcher


def envelope(host: str, ranks: list[int], world_size: int, **more: Any) -> dict[str, Any]:
    """Build an envelope in flodl's format, with a placeholder controller address that the agent must replace."""
    return {
        "controller": {"host": "192.0.2.1", "port": 1},
        "world_size": world_size,
        "num_workers": 1,
        "worker": {
            "host": host,
            "ranks": ranks,
            "local_devices": list(range(len(ranks))),
            "nccl_socket_ifname": "",
            "path": "",
        },
        "salt": SALT.hex(),
        **more,
    }


def encode_hex_json(value: Any) -> str:
    """Encode a value as hex-encoded JSON."""
    return json.dumps(value).encode().hex()


def decode_hex_json(text: str) -> Any:
    """Decode hex-encoded JSON."""
    return json.loads(bytes.fromhex(text))


class LauncherConnection:
    """The launcher's side of a join connection, after the hello."""

    def __init__(self, connection: socket.socket) -> None:
        self.socket = connection
        self._reader = FrameReader(max_payload=1 << 20)
        self._messages: deque[JoinMessage] = deque()
        self._is_accepted = False
        magic = connection.recv(4, socket.MSG_WAITALL)
        assert magic == JOIN_MAGIC, magic
        hello = self.next()
        assert isinstance(hello, Hello), hello
        self.hello = hello

    def next(self) -> JoinMessage:
        """Return the next message, or raise EOFError."""
        while not self._messages:
            data = self.socket.recv(65536)
            if not data:
                raise EOFError("the agent closed the connection")
            self._reader.feed(data)
            while (frame := self._reader.next_frame()) is not None:
                # flodl stops reading a link at the first frame with another version, an unknown kind or a bad MAC.
                assert (frame.version, frame.kind) == (4, FrameKind.JOIN), frame
                assert not self._is_accepted or frame.verifies(SALT), frame
                self._messages.append(decode_join(frame.payload, frame.version))
        return self._messages.popleft()

    def read_remaining(self) -> list[JoinMessage]:
        """Return all remaining messages until EOF."""
        messages = []
        while True:
            try:
                messages.append(self.next())
            except EOFError:
                return messages

    def accept(self, *ranks: int) -> None:
        """Accept the host under open admission."""
        self._is_accepted = True
        self.socket.sendall(encode_join(ZERO_KEY, 4, Accept(ranks, SALT.hex(), 60)))

    def reject(self, reason: str) -> None:
        self.socket.sendall(encode_join(ZERO_KEY, 4, Reject(reason)))
        self.close()

    def form(self, ranks: list[int], world_size: int = 4, relay: Any = None, **more: Any) -> None:
        """Send WorldFormed, adding the keys in ``more`` to the envelope."""
        assignment = envelope(self.hello.host, ranks, world_size, **more)
        formed = WorldFormed(encode_hex_json(assignment), None if relay is None else encode_hex_json(relay))
        self.socket.sendall(encode_join(SALT, 4, formed))

    def run(self, count: int = 1, relay: Any = None) -> None:
        """Accept the host and form a single-host world."""
        self.accept(*range(count))
        self.form(list(range(count)), count, relay)

    def abort(self, reason: str) -> None:
        self.socket.sendall(encode_join(SALT, 4, Abort(reason)))

    def close(self) -> None:
        self.socket.close()


class Launcher:
    """A fake flodl launcher that the test drives step by step."""

    def __init__(self) -> None:
        self._listening = socket.create_server((LOOPBACK, 0), backlog=64)
        self._listening.settimeout(COMMAND_TIMEOUT)
        self.port: int = self._listening.getsockname()[1]
        self._connections: list[socket.socket] = []

    def accept_host(self) -> LauncherConnection:
        """Accept the next connection and read its hello."""
        connection, _ = self._listening.accept()
        connection.settimeout(COMMAND_TIMEOUT)
        self._connections.append(connection)
        return LauncherConnection(connection)

    def has_pending_connection(self) -> bool:
        """Return whether a connection is waiting to be accepted."""
        return bool(select.select([self._listening], [], [], 0)[0])

    def accept_hosts(self, count: int) -> dict[str, LauncherConnection]:
        """Accept ``count`` connections and return them by host name."""
        found = [self.accept_host() for _ in range(count)]
        return {each.hello.host: each for each in found}

    def close(self) -> None:
        for connection in (self._listening, *self._connections):
            connection.close()


class AgentTestCase(ProcessTestCase):
    """Kills the commands that a test starts, and fails if one reports an internal error."""

    def create_temp_dir(self) -> Path:
        """Create a temporary directory."""
        temp_dir = tempfile.TemporaryDirectory(prefix="flodl-tw-")
        self.addCleanup(temp_dir.cleanup)
        return Path(temp_dir.name)

    def command(self, *argv: str, **kwargs: Any) -> Command:
        command = Command(*argv, **kwargs)
        self.addCleanup(command.close)
        self.addCleanup(self.assert_no_internal_error, command)
        return command

    def join(self, port: int, host: str, *argv: str, program: tuple[str, ...] = ("true",), **kwargs: Any) -> Command:
        """Start an agent, with one rank by default."""
        ranks = () if {"--nproc", "--devices"} & set(argv) else ("--nproc", "1")
        return self.command("join", f"{LOOPBACK}:{port}", "--host", host, *ranks, *argv, "--", *program, **kwargs)

    def start_launcher(self) -> Launcher:
        launcher = Launcher()
        self.addCleanup(launcher.close)
        return launcher

    def kill_on_cleanup(self, *pids: int) -> None:
        """Kill these processes during cleanup, in case the test orphans them."""
        self.addCleanup(kill_all, {pid: start_ticks(pid) for pid in pids})

    def wait_for_exits(self, pids: Iterable[int], seconds: float = COMMAND_TIMEOUT) -> None:
        """Wait for all of these processes to exit."""
        wanted = list(pids)
        until(lambda: not any(map(alive, wanted)), f"processes {wanted} to exit", seconds)

    def wait_for_file(self, path: Path, seconds: float = COMMAND_TIMEOUT) -> str:
        """Wait for a file that is written atomically, and return its text."""
        return until(lambda: path.exists() and path.read_text(), str(path), seconds)

    def assert_no_internal_error(self, command: Command) -> None:
        for marker in ("Traceback", "Unhandled", "internal error"):
            self.assertNotIn(marker, command.err)
