"""A single child process outside a worker group: its output, exit status and termination."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from signal import SIGKILL, SIGTERM
from typing import Final

from twisted.internet.interfaces import IReactorTime
from twisted.internet.protocol import ProcessProtocol
from twisted.python.failure import Failure

from flodl_tw.agent.workers.output import LinePrefixer
from flodl_tw.agent.workers.processes import get_exit_code
from flodl_tw.agent.workers.spawn import Guardian
from flodl_tw.core.diagnosis.stderr import parse_stderr_tail
from flodl_tw.core.diagnosis.stderr_tail import TAIL_BYTES
from flodl_tw.core.formatting import format_exit_code
from flodl_tw.core.redaction import register_secrets
from flodl_tw.util.one_shot import OneShot
from flodl_tw.util.output_writer import STDERR, STDOUT
from flodl_tw.util.timers import PendingCall, after

KILL_SECS: Final = 1.0
"""Delay between SIGTERM and SIGKILL."""
DRAIN_SECS: Final = 1.0
"""Maximum wait for the pipes after the exit: a process that left the session can hold them open."""


class GuardedProcess(ProcessProtocol):
    """A child in its own session, which the guardian terminates if its parent dies.

    The constructor starts the process, and raises OSError if it cannot. The rest of the session is killed when the
    process exits or, with ``keeps_children``, only by ``kill``.
    """

    def __init__(
        self,
        clock: IReactorTime,
        guardian: Guardian,
        argv: Sequence[str],
        environ: Mapping[str, str],
        on_line: Callable[[str], None],
        stdin: int | bytes | None = None,
        *,
        keeps_children: bool = False,
    ) -> None:
        self.exit_code: int | None = None
        """The exit status, or -N for signal N; None while the process runs."""
        self.ended: OneShot[None] = OneShot()
        """Fires when the process has exited and its output has been read."""
        self.is_terminated = False
        """Whether ``terminate`` signalled the process."""
        self._clock = clock
        self._guardian = guardian
        self._on_line = on_line
        self._keeps_children = keeps_children
        self._buffers = {STDOUT: LinePrefixer(b""), STDERR: LinePrefixer(b"")}
        self._stderr_tail = b""
        self._timers: list[PendingCall] = []
        register_secrets(environ, argv)
        self._process = guardian.spawn(self, argv, environ, stdin)
        self.pid: int = self._process.pid or 0

    def terminate(self, delay: float = 0) -> None:
        """Send SIGTERM after ``delay`` seconds and then SIGKILL, unless the process exits first."""
        if self.exit_code is None:
            self._timers.append(after(self._clock, delay, self._signal, SIGTERM))
            self._timers.append(after(self._clock, delay + KILL_SECS, self._signal, SIGKILL))

    def kill(self) -> None:
        """Send SIGKILL to the whole session now."""
        self._guardian.sessions.signal(SIGKILL, [self.pid])
        self._guardian.forget(self.pid)

    def describe_exit(self) -> str:
        """Return the exit status and the last error line."""
        assert self.exit_code is not None
        error = parse_stderr_tail(self._stderr_tail)
        return f"exited with {format_exit_code(self.exit_code)}" + ("" if error is None else f" ({error.text})")

    def childDataReceived(self, descriptor: int, data: bytes) -> None:
        if descriptor == STDERR:
            self._stderr_tail = (self._stderr_tail + data)[-TAIL_BYTES:]
        self._emit(self._buffers[descriptor].feed(data))

    def processExited(self, reason: Failure) -> None:
        self.exit_code = get_exit_code(reason)
        self._guardian.mark_reaped(self.pid)
        if not self._keeps_children:
            self.kill()
        self._timers.append(after(self._clock, DRAIN_SECS, self._process.loseConnection))

    def processEnded(self, reason: Failure) -> None:
        for timer in self._timers:
            timer.cancel()
        for buffer in self._buffers.values():
            self._emit(buffer.finish())
        self.ended.fire(None)

    def _signal(self, number: int) -> None:
        if self.exit_code is None:
            self.is_terminated = True
            self._guardian.sessions.signal(number, [self.pid])

    def _emit(self, lines: bytes) -> None:
        for line in lines.splitlines():
            self._on_line(line.decode("utf-8", "replace"))
