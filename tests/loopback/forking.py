"""Starts test processes by forking an interpreter that has already imported their modules.

Imports take most of the CPU time of a short process test. A forked program has its own session, reactor, signal
handlers and exit status, but ``/proc`` shows the server's command line and environment, and its resident size grows as
it touches inherited pages. All forks also share the server's hash seed and warning filters. Tests of those properties,
or of imports, pass ``fresh=True`` to ``Twistd`` or ``Command``.
"""

from __future__ import annotations

import atexit
import functools
import os
import re
import shutil
import signal
import subprocess
import sys
import tempfile
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path

from tests.support import fork_server

ALWAYS_FRESH = bool(os.environ.get("FRESH_PROCESSES"))
"""Whether every process gets a new interpreter."""
NEEDS_EXEC = re.compile(r"PYTHON(?!PATH|WARNINGS)|LANG|LC_|LD_|LISTEN_|TZ$|FLODL_INTERNAL_")
"""Variables that are read when the interpreter starts, or from ``/proc/self/environ``."""


def can_fork(environ: Mapping[str, str] | None) -> bool:
    """Return whether these extra variables can be set after a fork."""
    return not any(map(NEEDS_EXEC.match, environ or {}))


@functools.cache
def start_server(*modules: str, python: str = sys.executable, **environ: str) -> str:
    """Start a fork server, once per process for the same arguments, and return the path of its socket."""
    directory = tempfile.mkdtemp(prefix="flodl-tw-")
    atexit.register(shutil.rmtree, directory)
    argv = [python, fork_server.__file__, "serve", f"{directory}/socket", *modules]
    env = {"LANG": "C.UTF-8", "SKIP_TEARDOWN": "1", **environ}
    # In its own session, the server survives Ctrl-C and kills its children when the test runner exits.
    server = subprocess.Popen(argv, stdin=subprocess.PIPE, stdout=subprocess.PIPE, env=env, start_new_session=True)
    atexit.register(server.communicate)
    assert server.stdout.readline(), "the fork server failed to start; see its traceback on stderr"
    return f"{directory}/socket"


class ForkedProcess:
    """A forked program, with the part of the ``Popen`` interface that tests use."""

    def __init__(self, server: str, args: Sequence[str], streams: list[int], cwd: Path, env: Mapping[str, str]) -> None:
        self.args = [os.fsdecode(arg) for arg in args]
        self.returncode: int | None = None
        self._connection, self.pid = fork_server.request_fork(
            server, streams, args=self.args, cwd=str(cwd), env={**env}
        )

    def poll(self) -> int | None:
        with suppress(subprocess.TimeoutExpired):
            self.wait(0)
        return self.returncode

    def wait(self, timeout: float = 60.0) -> int:
        if self.returncode is None:
            self._connection.settimeout(timeout)
            try:
                self.returncode = int(self._connection.recv(16))
            except (TimeoutError, BlockingIOError):
                raise subprocess.TimeoutExpired(self.args, timeout) from None
            self._connection.close()
        return self.returncode

    def send_signal(self, number: int) -> None:
        if self.poll() is None:
            os.kill(self.pid, number)

    def kill(self) -> None:
        self.send_signal(signal.SIGKILL)


def spawn(
    argv: Sequence[str],
    server: str | None,
    *,
    cwd: Path,
    env: Mapping[str, str],
    stdout: Path | int,
    stderr: Path,
    stdin: int | None = None,
) -> ForkedProcess | subprocess.Popen[bytes]:
    """Start ``argv`` in a new session. With a ``server``, ``argv[0]`` must be that server's interpreter."""
    flags = os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_APPEND
    streams = [os.open(os.devnull, os.O_RDONLY) if stdin is None else os.dup(stdin)]
    streams += [os.dup(each) if isinstance(each, int) else os.open(each, flags, 0o666) for each in (stdout, stderr)]
    try:
        if server and not ALWAYS_FRESH:
            return ForkedProcess(server, argv[1:], streams, cwd, env)
        files = dict(zip(("stdin", "stdout", "stderr"), streams, strict=True))
        return subprocess.Popen(argv, cwd=cwd, env=env, start_new_session=True, **files)
    finally:
        for descriptor in streams:
            os.close(descriptor)
