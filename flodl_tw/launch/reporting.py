"""Ends a job with its summary on the console, its report in ``--log-dir`` and torchrun's error file."""

from __future__ import annotations

import os
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from twisted.internet import defer
from twisted.internet.defer import Deferred

from flodl_tw.agent.console import Console
from flodl_tw.agent.settings import AgentSettings
from flodl_tw.core.sanitize import make_printable
from flodl_tw.core.status.report_evidence import omit_handled_messages
from flodl_tw.core.status.report_text import format_report
from flodl_tw.launch.error_file import ERROR_FILE_VARIABLE, format_error_file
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
    console: Console
    ssh_pipes: int = 0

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
        # The job may have been recorded while the controller was stopping.
        self.registration.report_writes()
        report = server.controller.build_report()
        if (path := self._path) is not None and report.rounds:
            # Like the ranks' logs, this file can be readable by other users.
            text = "\n".join([*format_report(omit_handled_messages(report)), ""])
            await self._write(path, partial(write_atomically, path, text), "check the disk")
        if (summary := server.controller.finish_summary()) is not None:
            self.console.show_block(summary.lines, summary.level)
        self._warn_of_shortage(server)

    def _warn_of_shortage(self, server: ControllerServer) -> None:
        """Name a lack of descriptors that the store could not see, such as one that kept hosts from joining."""
        run = server.controller.run
        is_named = run.store is not None and run.store.keys.limit_error is not None
        if run.state.failure is None or is_named:
            return
        if shortage := server.capacity.describe_shortage(self.ssh_pipes):
            self.console.show(shortage, "warn")

    async def write_error_file(self, record: bytes, cause: str, status: int) -> None:
        """Describe the failure in the launcher's own error file, if the caller has named one."""
        if name := os.environ.get(ERROR_FILE_VARIABLE):
            text = format_error_file(record, cause, status, time.time())
            # Renaming would fail on a mounted file, such as Kubernetes's /dev/termination-log.
            await self._write(Path(name), partial(Path(name).write_text, text), f"check {ERROR_FILE_VARIABLE}")

    async def _write(self, path: Path, write: Callable[[], object], hint: str) -> None:
        try:
            await self._run_blocking(write)
        except (OSError, defer.TimeoutError) as error:
            reason = error.strerror if isinstance(error, OSError) else "timed out"
            self.console.show(make_printable(f"cannot write {path} ({reason}); {hint}"), "warn")

    def _run_blocking(self, work: Callable[[], object]) -> Deferred[None]:
        done = defer_to_daemon_thread(self.reactor, "report", work).addTimeout(SHUTDOWN_SECS, self.reactor)
        return done.addCallback(lambda result: None)
