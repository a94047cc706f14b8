"""Ends a job with its summary on the console, its report in ``--log-dir`` and torchrun's error file."""

from __future__ import annotations

import os
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import TypeVar

from twisted.internet import defer
from twisted.internet.defer import Deferred

from flodl_tw.agent.console import Console
from flodl_tw.agent.settings import AgentSettings
from flodl_tw.agent.workers.log_directory import LogDirectory, claim_log_directory
from flodl_tw.core.environ import inheritable_environ
from flodl_tw.core.sanitize import make_printable
from flodl_tw.core.status.report import Report
from flodl_tw.core.status.report_text import format_report
from flodl_tw.launch.error_file import ERROR_FILE_VARIABLE, format_error_file
from flodl_tw.launch.registration import Registration, find_script_name
from flodl_tw.limits import SHUTDOWN_SECS
from flodl_tw.server import ControllerServer
from flodl_tw.util.files import write_atomically
from flodl_tw.util.reactor import IReactor
from flodl_tw.util.threads import defer_to_daemon_thread

Result = TypeVar("Result")


@dataclass(eq=False)
class JobReporter:
    reactor: IReactor
    registration: Registration
    settings: AgentSettings
    console: Console
    ssh_pipes: int = 0

    def __post_init__(self) -> None:
        self.registration.script = find_script_name(self.settings.program)
        self._recording: Deferred[None] = defer.succeed(None)

    def start(self, server: ControllerServer | None) -> None:
        if server is None:
            write = self.registration.record_endpoint(self.settings.controller, self.settings.run_id)
            self._recording = self._run_blocking(write)

    async def add_versions(self, server: ControllerServer) -> None:
        """Report this host's versions if the ranks have exited before the controller could ask for theirs."""
        builder = server.controller.reporter
        if not builder.report.rounds or builder.report.python_version:
            return
        # Imported here to keep it out of the startup time.
        from flodl_tw.agent.checks.software import describe_software

        with suppress(OSError, defer.TimeoutError):
            describe = partial(describe_software, self.settings.program, inheritable_environ(os.environ))
            builder.record_software(await self._run_blocking(describe))

    async def finish(self, server: ControllerServer | None) -> None:
        """Report the result, if this node had the controller. It must have stopped."""
        with suppress(OSError, defer.TimeoutError):
            await self._recording
        if server is None:
            return
        # The job may have been recorded while the controller was stopping.
        self.registration.report_writes()
        report = server.controller.build_report()
        if self.settings.log_dir is not None and report.rounds:
            await self._save_report(self.settings.log_dir, report)
        if (summary := server.controller.finish_summary()) is not None:
            self.console.show_block(summary.lines, summary.level)
        self._warn_of_shortage(server)

    async def _save_report(self, parent: Path, report: Report) -> None:
        text = "\n".join([*format_report(report), ""])
        write = partial(_write_report, parent, self.registration.identity.job_id, text)
        if directory := await self._write(f"the report in {parent}", write, "check the disk"):
            # If this process has ranks, their agent has already printed the directory under this topic.
            self.console.show(make_printable(f"the report is saved in {directory.path}"), topic=directory)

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

    async def _write(self, target: Path | str, write: Callable[[], Result], hint: str) -> Result | None:
        """Return the result of ``write``, or warn and return None."""
        try:
            return await self._run_blocking(write)
        except (OSError, defer.TimeoutError) as error:
            reason = error.strerror if isinstance(error, OSError) else "timed out"
            self.console.show(make_printable(f"cannot write {target} ({reason}); {hint}"), "warn")
            return None

    def _run_blocking(self, work: Callable[[], Result]) -> Deferred[Result]:
        return defer_to_daemon_thread(self.reactor, "report", work).addTimeout(SHUTDOWN_SECS, self.reactor)


def _write_report(parent: Path, job_id: str, text: str) -> LogDirectory:
    directory = claim_log_directory(parent, job_id)
    with directory.open():
        write_atomically(directory.path / "report.txt", text, 0o600)
    return directory
