"""Runs the command of ``--notify`` for each notification, one at a time and in order."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from twisted.internet import defer
from twisted.internet.defer import CancelledError, Deferred
from twisted.internet.task import deferLater
from twisted.python.failure import Failure

from flodl_tw.agent.console import format_plain_line
from flodl_tw.agent.workers.exec_wrapper import NOT_FOUND
from flodl_tw.agent.workers.guarded_process import KILL_SECS
from flodl_tw.agent.workers.shell_command import run_shell_command
from flodl_tw.agent.workers.spawn import Guardian
from flodl_tw.config.command_options import JOB, REPORT_STATE_DIR
from flodl_tw.config.reader import environment_name
from flodl_tw.config.unknown_variables import EVENT_VARIABLE
from flodl_tw.core.environ import inheritable_environ
from flodl_tw.core.formatting import format_exit_code
from flodl_tw.core.status.notification import Notification
from flodl_tw.util.process_limit import describe_spawn_error
from flodl_tw.util.reactor import IReactor
from flodl_tw.util.timers import after

TIMEOUT_SECS: Final = 10
BACKLOG_SECS: Final = 4
"""The time at the exit for all notifications but the last, which then still gets ``TIMEOUT_SECS``."""
MAX_BACKLOG: Final = 100
WRITE_SECS: Final = 1
"""The longest wait for the report to be written, because the disk may be what has stalled the job."""
_DISCARD_OUTPUT: Final = "exec >/dev/null 2>&1\n"
"""The output may repeat the command's secret."""


@dataclass(eq=False)
class NotifyCommand:
    """``when_written`` fires once the files that ``flodl-tw report`` reads are up to date."""

    reactor: IReactor
    command: str
    environ: Mapping[str, str]
    state_dir: Path | None
    warn: Callable[[str], None]
    when_written: Callable[[], Deferred[None]] = lambda: defer.succeed(None)

    def __post_init__(self) -> None:
        self._guardian = Guardian(self.reactor, KILL_SECS, self.environ, self.warn)
        self._backlog: deque[Notification] = deque()
        """The first one is being delivered."""
        self._delivery: Deferred[None] = defer.succeed(None)
        self._closed: Deferred[None] | None = None
        self._warned_heading: str | None = None

    def send(self, notification: Notification) -> None:
        if len(self._backlog) == MAX_BACKLOG:
            del self._backlog[1]
            self._warn_of_backlog()
        self._backlog.append(notification)
        if len(self._backlog) == 1:
            self._deliver_first()

    async def close(self) -> None:
        """Wait for the remaining notifications. If they are slow, skip to the last."""
        if self._backlog:
            self._closed = Deferred()
            timer = after(self.reactor, BACKLOG_SECS, self._skip_to_last)
            await self._closed
            timer.cancel()
        self._guardian.close()

    def abandon(self) -> None:
        """End the wait of ``close``, if it has begun."""
        if self._closed is not None:
            self._skip(len(self._backlog))

    def _skip_to_last(self) -> None:
        if len(self._backlog) > 1:
            self._warn_of_backlog()
            self._skip(len(self._backlog) - 1)

    def _skip(self, count: int) -> None:
        """Give up the first ``count`` notifications. Cancelling the current one removes it, and starts the next."""
        for _ in range(count - 1):
            del self._backlog[1]
        self._delivery.cancel()

    def _deliver_first(self) -> None:
        self._delivery = Deferred.fromCoroutine(self._deliver(self._backlog[0]))
        self._delivery.addBoth(self._continue).addErrback(lambda failure: failure.trap(CancelledError))

    def _continue(self, result: Failure | None) -> Failure | None:
        self._backlog.popleft()
        if self._backlog:
            self._deliver_first()
        elif self._closed is not None:
            self._closed.callback(None)
        return result

    async def _deliver(self, notification: Notification) -> None:
        # The sender may be handling an event that the report's writer has not seen yet.
        await deferLater(self.reactor, 0)
        with suppress(defer.TimeoutError):
            await self.when_written().addTimeout(WRITE_SECS, self.reactor)

        command = _DISCARD_OUTPUT + self.command
        environ = self._build_environ(notification)
        text = "".join(f"{format_plain_line(line)}\n" for line in (notification.heading, *notification.lines))
        stdin = text.encode("utf-8", "backslashreplace")
        try:
            # Some versions of mail exit before the sendmail that they start has read the message.
            code = await run_shell_command(
                self.reactor, self._guardian, command, environ, TIMEOUT_SECS, stdin=stdin, awaits_children=True
            )
        except OSError as error:
            self._warn_once(f"cannot start: {describe_spawn_error(error)}")
            return

        if code is None:
            self._warn_once(f"was killed after {TIMEOUT_SECS} s; check that it can reach its server")
        elif code == NOT_FOUND:
            self._warn_once(f"exited with {format_exit_code(code)}; check that its programs are on this host's PATH")
        elif code:
            self._warn_once(f"exited with {format_exit_code(code)}; to see its output, redirect that to a file")

    def _build_environ(self, notification: Notification) -> dict[str, str]:
        # Without flodl-tw's own variables, a job that the command launches does not run the command again.
        environ = inheritable_environ(self.environ)
        environ[EVENT_VARIABLE] = notification.occasion.value
        if notification.job_id:
            environ[environment_name(JOB.name)] = notification.job_id
        if self.state_dir is not None:
            environ[environment_name(REPORT_STATE_DIR.name)] = str(self.state_dir)
        return environ

    def _warn_of_backlog(self) -> None:
        self._warn_once("is too slow for this job's events, so some were skipped; make it faster")

    def _warn_once(self, problem: str) -> None:
        """Warn once for each job or run."""
        heading = self._backlog[0].heading
        if heading != self._warned_heading:
            self._warned_heading = heading
            self.warn(f"the command of --notify {problem}")
