"""Ends a job with its summary on the console and its report in ``--log-dir``."""

from __future__ import annotations

import shlex
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from functools import partial

from twisted.internet import defer
from twisted.internet.defer import Deferred

from flodl_tw.agent.settings import AgentSettings
from flodl_tw.core.sanitize import make_printable
from flodl_tw.core.status.report_text import format_report, format_summary
from flodl_tw.launch.registration import Registration, find_script_name
from flodl_tw.limits import SHUTDOWN_SECS
from flodl_tw.server import ControllerServer
from flodl_tw.util.files import write_atomically
from flodl_tw.util.reactor import IReactor
from flodl_tw.util.threads import defer_to_daemon_thread


@dataclass(eq=False)
class JobReporter:
    reactor: IReactor
    registration: Registration
    settings: AgentSettings
    log: Callable[[str, str], None]

    def __post_init__(self) -> None:
        self.registration.script = find_script_name(self.settings.program)
        self._path = None if self.settings.log_dir is None else self.settings.log_dir / "report.txt"
        self._pending: list[Deferred[None]] = []

    def start(self, server: ControllerServer | None) -> None:
        if self._path is not None:
            # If this job is killed, an earlier job's report must not pass for its result.
            self._pending.append(self._run_blocking(self._path.unlink))
        if server is None:
            write = self.registration.record_endpoint(self.settings.controller, self.settings.run_id)
            self._pending.append(self._run_blocking(write))

    async def finish(self, server: ControllerServer | None) -> None:
        """Report the result, if this node had the controller. It must have stopped."""
        for pending in self._pending:
            with suppress(OSError, defer.TimeoutError):
                await pending
        if server is None:
            return
        report = server.controller.reporter.build(self.reactor.seconds())
        if (path := self._path) is not None and report.rounds:
            text = "\n".join([*format_report(report), ""])
            try:
                await self._run_blocking(partial(write_atomically, path, text))
            except (OSError, defer.TimeoutError) as error:
                reason = error.strerror if isinstance(error, OSError) else "timed out"
                self.log(make_printable(f"cannot write {path} ({reason}); check the disk"), "warn")
        lines = format_summary(report)
        if lines and self.registration.report_command:
            lines.append(make_printable(f"  details: {shlex.join(self.registration.report_command)}"))
        for line in lines:
            self.log(line, "info")

    def _run_blocking(self, work: Callable[[], object]) -> Deferred[None]:
        done = defer_to_daemon_thread(self.reactor, "report", work).addTimeout(SHUTDOWN_SECS, self.reactor)
        return done.addCallback(lambda result: None)
