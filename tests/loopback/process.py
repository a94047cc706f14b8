"""A real ``twistd flodl-controller`` process and a blocking join client.

Each process runs in a temporary directory and is killed by PID during cleanup. Every wait has a timeout.
"""

from __future__ import annotations

import atexit
import json
import os
import signal
import socket
import struct
import sysconfig
import tempfile
import time
import unittest
from collections import deque
from collections.abc import Callable, Mapping
from pathlib import Path
from sys import executable
from typing import Any, Protocol, TypeVar, cast

from flodl_tw.core.wire.messages import Abort, JoinMessage
from flodl_tw.testing import SimulatedClient, make_hello
from tests.loopback.forking import can_fork, spawn, start_server

WAIT = 60.0
"""Default timeout in seconds, generous enough for a loaded machine."""
SLACK_SECS = 10.0
"""Scheduling slack in seconds for assertions about short delays."""
NO_TIMEOUT_SCALE = 100.0
"""A timeout scale at which no controller deadline expires within ``WAIT``."""
LOOPBACK = "127.0.0.1"
TWISTD = (executable, str(Path(sysconfig.get_path("scripts")) / "twistd"))
TWISTD_MODULES = (
    "twisted.scripts.twistd",
    "twisted.internet.epollreactor",
    "flodl_tw.tap",
    "flodl_tw.server",
    "flodl_tw.logs.observers",
    "flodl_tw.daemon.handover",
    "flodl_tw.daemon.startup",
    "flodl_tw.web.*",
    "flodl_tw.channels.*",
    "flodl_tw.core.*",
    "flodl_tw.forwarding.*",
    "flodl_tw.cli.*",
    "treq",
    "ctypes",
)
"""Modules that the fork server imports for controllers and operator commands."""
Value = TypeVar("Value")


def until(condition: Callable[[], Value], description: str, seconds: float = WAIT) -> Value:
    """Poll ``condition`` and return its first truthy value. Raise AssertionError on timeout."""
    deadline = time.monotonic() + seconds
    delay = 0.01
    while not (value := condition()):
        if time.monotonic() > deadline:
            raise AssertionError(f"timed out after {seconds} s waiting for {description}")
        time.sleep(delay)
        # Many conditions make an HTTP request or scan /proc, so long waits poll less often.
        delay = min(delay * 1.2, 0.1)
    return value


def alive(pid: int) -> bool:
    """Return whether the process exists and is not a zombie."""
    try:
        status = Path(f"/proc/{pid}/stat").read_text()
    except OSError:
        return False
    return status.rpartition(")")[2].split()[0] != "Z"


def has_exited(pid: int) -> bool:
    """Return whether all threads have exited. A zombie keeps its locks and ports until its last thread is gone."""
    try:
        return not alive(pid) and len(os.listdir(f"/proc/{pid}/task")) <= 1
    except OSError:
        return True


def environment(extra: Mapping[str, str]) -> dict[str, str]:
    """Return ``os.environ`` without the variables that configure a controller, plus ``extra``."""
    excluded = ("STATE_DIRECTORY", "NOTIFY_SOCKET", *(["XDG_STATE_HOME"] if "HOME" in extra else []))
    kept = {name: text for name, text in os.environ.items() if not name.startswith("FLODL_") and name not in excluded}
    return {**kept, **extra}


class Twistd:
    """A ``twistd flodl-controller`` process.

    Passing None for ``interface`` or ``state_dir`` omits that option. ``command`` replaces ``twistd``. ``directory``
    is the working directory (temporary by default). ``fresh`` starts a new interpreter instead of forking.
    """

    def __init__(
        self,
        *options: str,
        port: int = 0,
        interface: str | None = LOOPBACK,
        daemonize: bool = False,
        scale: float | None = None,
        environ: Mapping[str, str] | None = None,
        directory: Path | None = None,
        state_dir: str | None = "state",
        command: tuple[str, ...] = TWISTD,
        fresh: bool = False,
    ) -> None:
        self._temp_dir = tempfile.TemporaryDirectory(prefix="flodl-tw-") if directory is None else None
        self.directory = Path(self._temp_dir.name) if self._temp_dir is not None else directory or Path()
        self.is_daemon = daemonize
        self.pidfile = self.directory / "twistd.pid"
        self.port_file = self.directory / "port"
        self.port_file.unlink(missing_ok=True)
        self._out = self.directory / "out"
        self._err = self.directory / "err"
        self._daemon: int | None = None
        argv = [*command, *(() if daemonize else ("-n",)), "flodl-controller"]
        argv += ["--port", str(port), "--port-file", str(self.port_file)]
        argv += [] if state_dir is None else ["--state-dir", state_dir]
        argv += [] if interface is None else ["--interface", interface]
        scaling = {} if scale is None else {"FLODL_NET_TIMEOUT_SCALE": str(scale)}
        self.started_at = time.monotonic()
        env = environment({"HOME": str(self.directory), **scaling, **(environ or {})})
        is_forked = not fresh and command[:2] == TWISTD and can_fork(environ)
        server = start_server(*TWISTD_MODULES) if is_forked else None
        self.process = spawn([*argv, *options], server, cwd=self.directory, env=env, stdout=self._out, stderr=self._err)

    # Startup

    def listening(self) -> Twistd:
        """Wait until the controller is listening, and return self."""
        until(lambda: self.port_file.exists() or self._failed(), "the port file")
        if not self.port_file.exists():
            raise AssertionError(f"the controller exited with {self.process.returncode}: {self.stderr}{self.log}")
        if self.is_daemon:
            self._daemon = int(until(self._pid_text, "the pidfile"))
        return self

    def _failed(self) -> bool:
        status = self.process.poll()
        return status is not None and (status != 0 or not self.is_daemon)

    def _pid_text(self) -> str:
        return self.pidfile.read_text().strip() if self.pidfile.exists() else ""

    @property
    def port(self) -> int:
        return int(self.port_file.read_text())

    @property
    def pid(self) -> int:
        return self.process.pid if self._daemon is None else self._daemon

    @property
    def log(self) -> str:
        path = self.directory / "twistd.log" if self.is_daemon else self._out
        return path.read_text(errors="backslashreplace")

    @property
    def stderr(self) -> str:
        return self._err.read_text()

    def wait_for_log(self, text: str, seconds: float = WAIT) -> str:
        """Wait for a log line that contains ``text``, and return the first."""
        return until(lambda: next((line for line in self.log.splitlines() if text in line), ""), text, seconds)

    # Resource usage

    def read_view_key(self) -> str:
        """Return the key in the dashboard link that the controller has printed."""
        text = self.stderr if self.is_daemon else self.wait_for_log("dashboard: ")
        return text.partition("?view=")[2].split()[0]

    def descriptors(self) -> int:
        """Return the number of open file descriptors."""
        return len(os.listdir(f"/proc/{self.pid}/fd"))

    def warm_up(self) -> None:
        """Make the controller import now what it would preload after a few seconds, in the middle of a measurement."""
        self.http(b"GET /metrics HTTP/1.0\r\nHost: localhost\r\n\r\n")
        # Twisted imports the email package for the first POST with a body. This route rejects the request.
        self.http(b"POST /state.json HTTP/1.0\r\nContent-Type: text/plain\r\nContent-Length: 1\r\n\r\nx")

    def resident_kib(self) -> int:
        """Return the anonymous resident memory. File pages are left out, because a fork maps them only on use."""
        lines = Path(f"/proc/{self.pid}/status").read_text().splitlines()
        return int(next(line for line in lines if line.startswith("RssAnon")).split()[1])

    # Shutdown

    def wait(self, seconds: float = WAIT) -> int:
        """Wait for the direct child to exit, and return its status (-N for signal N)."""
        return self.process.wait(seconds)

    def wait_for_server_exit(self, seconds: float = WAIT) -> None:
        """Wait for the server to exit, even if it has daemonized."""
        if self._daemon is None:
            self.wait(seconds)
        until(lambda: has_exited(self.pid), "the server to exit", seconds)

    def send_signal(self, number: int) -> None:
        os.kill(self.pid, number)

    def stop(self, number: int = signal.SIGTERM, seconds: float = WAIT) -> int:
        """Send a signal, wait, and return the exit status."""
        self.send_signal(number)
        return self.wait(seconds)

    def close(self) -> None:
        """Kill the process and remove its temporary directory."""
        if self.is_daemon and self._daemon is None and self._pid_text().isdigit():
            self._daemon = int(self._pid_text())
        if self._daemon is not None and alive(self._daemon):
            os.kill(self._daemon, signal.SIGKILL)
        if self.process.poll() is None:
            self.process.kill()
            self.process.wait()
        if self._temp_dir is not None:
            self._temp_dir.cleanup()

    # HTTP

    def http(self, request: bytes, host: str = LOOPBACK) -> bytes:
        """Send a raw request and return the response, read until EOF."""
        with socket.create_connection((host, self.port), WAIT) as client:
            client.sendall(request)
            return read_all(client)

    def state(self) -> dict[str, Any]:
        """Fetch ``/state.json``."""
        state: dict[str, Any] = json.loads(body_of(self.http(b"GET /state.json HTTP/1.0\r\n\r\n")))
        return state

    def wait_for_state(self, seconds: float = WAIT, **expected: Any) -> None:
        """Wait until the state has these values."""
        until(lambda: {name: self.state()[name] for name in expected} == expected, f"state {expected}", seconds)


def head_of(response: bytes) -> str:
    return response.partition(b"\r\n\r\n")[0].decode("ascii")


def body_of(response: bytes) -> bytes:
    return response.partition(b"\r\n\r\n")[2]


def read_all(client: socket.socket) -> bytes:
    """Read until EOF. Raise ConnectionResetError on RST."""
    parts = []
    while part := client.recv(65536):
        parts.append(part)
    return b"".join(parts)


def is_closed_by_peer(client: socket.socket, seconds: float = WAIT) -> bool:
    """Return whether the server closes or resets the connection without sending more data."""
    client.settimeout(seconds)
    try:
        return client.recv(1) == b""
    except ConnectionResetError:
        return True
    except TimeoutError:
        return False


def reset(client: socket.socket) -> None:
    """Close with a RST."""
    client.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
    client.close()


class Client:
    """A blocking join client. ``source`` is the local address to bind."""

    def __init__(
        self, port: int, address: str = LOOPBACK, *, token: bytes | None = None, version: int = 4, source: str = ""
    ) -> None:
        self.protocol = SimulatedClient(version, token)
        self.socket = socket.create_connection((address, port), WAIT, (source, 0) if source else None)
        self._messages: deque[JoinMessage] = deque()

    def join(self, host: str, devices: int = 1, **fields: Any) -> JoinMessage:
        """Send a hello and return the reply."""
        self.socket.sendall(self.protocol.hello(make_hello(host, devices, **fields)))
        return self.next()

    def next(self) -> JoinMessage:
        """Return the next message, or raise EOFError."""
        while not self._messages:
            data = self.socket.recv(65536)
            if not data:
                raise EOFError("the controller closed the connection")
            self._messages.extend(self.protocol.feed(data))
        return self._messages.popleft()

    def read_remaining(self) -> list[JoinMessage]:
        """Return all remaining messages until EOF."""
        messages = []
        while True:
            try:
                messages.append(self.next())
            except EOFError:
                return messages

    def exit_all(self, code: int = 0) -> None:
        """Report an exit for every local rank."""
        for rank in self.protocol.ranks:
            self.socket.sendall(self.protocol.encode_exit(rank, code))

    def close(self) -> None:
        self.socket.close()


class _Closable(Protocol):
    def close(self) -> None: ...


Shareable = TypeVar("Shareable", bound=_Closable)
_shared: dict[type, _Closable] = {}


def shared(test: unittest.TestCase, create: Callable[[], Shareable]) -> Shareable:
    """Return a per-class fixture, closed when another class requests one or when the process exits.

    Call this from ``setUp``, because trial does not run ``setUpClass``.
    """
    owner = type(test)
    if owner not in _shared:
        _close_shared()
        _shared[owner] = create()
        # Registered after any fork server that the fixture started, so that the fixture is closed first.
        atexit.register(_close_shared)
    return cast(Shareable, _shared[owner])


def _close_shared() -> None:
    while _shared:
        _shared.popitem()[1].close()


class ProcessTestCase(unittest.TestCase):
    """Kills the controllers that a test starts, and fails if one logs a traceback."""

    def launch(self, *options: str, **kwargs: Any) -> Twistd:
        """Start a controller without waiting for it to listen."""
        controller = Twistd(*options, **kwargs)
        self.addCleanup(controller.close)
        self.addCleanup(self.assert_no_traceback, controller)
        return controller

    def share(self, *options: str, **kwargs: Any) -> Twistd:
        """Return a listening controller shared by the tests of this class."""
        controller = shared(self, lambda: Twistd(*options, **kwargs).listening())
        # Logging is asynchronous, so wait for the last startup line.
        controller.wait_for_log("the world forms")
        self.addCleanup(self.assert_no_traceback, controller, len(controller.log))
        return controller

    def start(self, *options: str, **kwargs: Any) -> Twistd:
        """Start a controller and wait for it to listen."""
        return self.launch(*options, **kwargs).listening()

    def assert_no_traceback(self, controller: Twistd, since: int = 0) -> None:
        """Assert that neither stderr nor the log after offset ``since`` reports an internal error."""
        for text in (controller.log[since:], controller.stderr):
            for marker in ("Traceback", "Unhandled", "internal error"):
                at = text.find(marker)
                if at >= 0:
                    self.fail(f"the controller logged an internal error: {text[max(0, at - 200) : at + 1500]}")

    def assert_aborted(self, host: Client, reason_pattern: str) -> None:
        """Assert that the host's only remaining message is an Abort with a matching reason."""
        (message,) = host.read_remaining()
        self.assertIsInstance(message, Abort)
        self.assertRegex(message.reason, reason_pattern)

    def connect(self, controller: Twistd, address: str = LOOPBACK, data: bytes = b"") -> socket.socket:
        """Open a raw connection and send ``data``."""
        client = socket.create_connection((address, controller.port), WAIT)
        self.addCleanup(client.close)
        if data:
            client.sendall(data)
        return client

    def connect_client(self, controller: Twistd, address: str = LOOPBACK, **options: Any) -> Client:
        """Connect a join client."""
        client = Client(controller.port, address, **options)
        self.addCleanup(client.close)
        return client

    def admit_host(self, controller: Twistd, host: str, devices: int = 1, **fields: Any) -> Client:
        """Join a host, assert that it is accepted, and return its client."""
        client = self.connect_client(controller)
        response = client.join(host, devices, **fields)
        self.assertEqual(type(response).__name__, "Accept", response)
        return client
