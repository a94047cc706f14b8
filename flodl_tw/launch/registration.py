"""A job's entry and history in the job directory."""

from __future__ import annotations

import os
import secrets
import socket
import sys
import time
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path

from flodl_tw.agent.outcome import Outcome
from flodl_tw.core.addresses import LOOPBACK, classify, is_address
from flodl_tw.core.python_command import PythonCommand, is_python
from flodl_tw.core.redaction import redact_secrets, register_secrets
from flodl_tw.core.sanitize import MAX_VALUE_CHARS, make_printable
from flodl_tw.core.status.report import Report
from flodl_tw.core.tokens import SALT_BYTES
from flodl_tw.launch.attempt import AttemptRecorder, format_command
from flodl_tw.launch.slurm import read_slurm_ids
from flodl_tw.server import ControllerServer
from flodl_tw.settings import ControllerSettings
from flodl_tw.storage.job_dir import ID_BYTES, JobDirectory, JobRecord
from flodl_tw.storage.latest_attempt import Attempt
from flodl_tw.util.timers import after
from flodl_tw.web.auth import JobIdentity


def find_script_name(program: Sequence[str]) -> str:
    """Return the base name of a program's Python script or module, or else of its executable."""
    command = PythonCommand.parse(program[1:]) if is_python(program[0]) else PythonCommand()
    name = command.script or command.module or program[0]
    return make_printable(os.path.basename(redact_secrets(name)), MAX_VALUE_CHARS)


class Registration:
    """Writes the entry on the server's I/O thread, so that a hung home directory cannot block the job."""

    def __init__(self, environ: Mapping[str, str], log: Callable[[str, str], None]) -> None:
        self.identity = JobIdentity(secrets.token_hex(ID_BYTES), secrets.token_bytes(SALT_BYTES))
        self.script: str | None = None
        self.report_command: list[str] = []
        """The command that shows the job's report, once the directory with the history has recorded the job."""
        self.has_joined = False
        """Whether a controller has admitted this node, and so knows what became of it."""
        self._environ = environ
        self._log = log
        self._directories = [JobDirectory(environ)]
        """The user's, then the one in ``--state-dir``, if any. The last one holds the history."""
        self._state_dir: Path | None = None
        self._has_shown_id = False
        self._server: ControllerServer | None = None
        register_secrets(environ, sys.argv[1:])
        self._command = format_command(sys.argv[1:])
        self._joined: JobRecord | None = None
        self._unreported: deque[tuple[JobDirectory, OSError | None]] = deque()
        """The result of each write, which the I/O thread appends."""

    def configure(self, settings: ControllerSettings) -> ControllerSettings:
        """Return ``settings`` with the job's identity and history directory."""
        self._state_dir = settings.state_dir
        directory = JobDirectory(self._environ, settings.state_dir)
        if directory.path != self._directories[0].path:
            self._directories.append(directory)
        run = replace(settings.run, job_id=self.identity.job_id)
        return replace(settings, run=run, job=self.identity, history=directory.get_history(self.identity.job_id))

    def open(self, server: ControllerServer, interface: str, names: tuple[str, ...]) -> None:
        """Record the job. ``interface`` is a loopback address, or empty if other machines can connect to ``names``."""
        self._server = server
        hosts = [name for name in names if name != "localhost" and not (is_address(name) and classify(name).loopback)]
        record = self._create_record(server.controller.settings.required_run_id, interface or LOOPBACK, server.port)
        if not interface:
            record = replace(record, remote_hosts=tuple(dict.fromkeys((*hosts, record.hostname))))
        # The I/O thread starts only once the reactor runs.
        after(server.controller.clock, 0, self._start, server, record)

    def record_endpoint(self, endpoint: tuple[str, int], rdzv_id: str | None) -> Callable[[], None]:
        """Return a blocking function that records where the controller is, in case it is not on this node."""
        record = self._joined = self._create_record(rdzv_id, *endpoint)

        def write() -> None:
            for directory in self._directories:
                directory.write_joined(record)

        return write

    def record_outcome(self, outcome: Outcome, *, is_interrupted: bool = False) -> None:
        """Record a failure of this node that no controller knows. Call this before stopping the controller."""
        if not outcome.status:
            return
        if self._server is not None:
            self._server.controller.record_launcher_failure(outcome.text)
        elif self._joined is not None and not self.has_joined:
            report = Report(command=self._command, script=self.script, began_at=self._joined.started_at)
            state_dir = self._directories[-1].path.parent if len(self._directories) > 1 else None
            recorder = AttemptRecorder(Attempt(report, self._joined.aliases), self._environ, state_dir)
            recorder.record_failure(outcome.text, is_interrupted=is_interrupted)

    def report_writes(self) -> None:
        """Print the job ID or the error for each write that has finished since the last call."""
        while self._unreported:
            self._report(*self._unreported.popleft())

    def close(self, server: ControllerServer) -> None:
        for directory in self._directories:
            server.disk.submit(directory.path, partial(directory.mark_ended, self.identity.job_id))

    def remove(self, server: ControllerServer) -> None:
        self._server = None
        for directory in self._directories:
            server.disk.submit(directory.path, partial(directory.remove, self.identity.job_id))

    def _create_record(self, rdzv_id: str | None, address: str, port: int) -> JobRecord:
        return JobRecord(
            job_id=self.identity.job_id,
            aliases=tuple(dict.fromkeys(filter(None, (rdzv_id, *read_slurm_ids(self._environ))))),
            started_at=time.time(),
            hostname=socket.gethostname(),
            port=port,
            local_address=address,
            remote_hosts=(),
            history=make_printable(str(self._directories[-1].get_history(self.identity.job_id))),
        )

    def _start(self, server: ControllerServer, record: JobRecord) -> None:
        if not server.running:
            return
        server.controller.record_job(record.job_id, self._command, self.script)
        for directory in self._directories:
            server.disk.submit(directory.path, partial(self._write, directory, record), lambda _: self.report_writes())
        if server.past_runs is not None:
            server.past_runs.start_recording()

    def _write(self, directory: JobDirectory, record: JobRecord) -> None:
        try:
            directory.add(record, self.identity.operator_token)
        except OSError as error:
            self._unreported.append((directory, error))
        else:
            self._unreported.append((directory, None))

    def _report(self, directory: JobDirectory, error: OSError | None) -> None:
        if error is None:
            self._report_success(directory)
            return
        problem = make_printable(f"cannot record the job in {directory.path} ({error.strerror})")
        if directory is not self._directories[0]:
            self._log(f"{problem}; choose another --state-dir", "warn")
        elif not isinstance(error, FileNotFoundError):  # Service accounts often have no home.
            self._log(f"{problem}; pass its address to other commands, or set XDG_STATE_HOME", "info")

    def _report_success(self, directory: JobDirectory) -> None:
        if not self._has_shown_id:
            self._has_shown_id = True
            self._log(f"job ID: {self.identity.job_id}", "info")
        if directory is self._directories[-1]:
            # The user's directory also leads to the history, but it may not outlive a container.
            location = () if self._state_dir is None else ("--state-dir", str(self._state_dir))
            self.report_command = ["flodl-tw", "report", "--job", self.identity.job_id, *location]
