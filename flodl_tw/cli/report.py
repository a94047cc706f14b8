"""The ``report`` command: shows a job's report from its files, without a controller."""

from __future__ import annotations

import json
import os
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from flodl_tw.cli.terminal import Printer, log_stored
from flodl_tw.config import command_options as opt
from flodl_tw.config.reader import OptionReader
from flodl_tw.core.addresses import format_endpoint
from flodl_tw.core.errors import TRANSIENT, TemporaryError
from flodl_tw.core.sanitize import format_value, make_printable
from flodl_tw.core.status.report import CUT_OFF, Report
from flodl_tw.core.status.report_text import format_report
from flodl_tw.core.status.timeline import UNKNOWN
from flodl_tw.storage.job_dir import JobDirectory, JobRecord
from flodl_tw.storage.latest_attempt import read_attempt
from flodl_tw.storage.liveness import STALE_SECS
from flodl_tw.storage.report_reader import list_runs, read_job_report, read_report
from flodl_tw.util.files import unwritable_error


class RemoteReportError(LookupError):
    """The job's report is with a controller elsewhere. ``joined`` records its endpoint."""

    def __init__(self, text: str, joined: JobRecord) -> None:
        super().__init__(text)
        self.joined = joined


def report(args: Mapping[str, object], program: list[str], environ: Mapping[str, str]) -> int:
    options = OptionReader(args, environ)
    state_dir = options[opt.REPORT_STATE_DIR]
    page = options[opt.HTML]
    try:
        found = find_report(environ, Path(state_dir) if state_dir else None, options[opt.JOB])
    except LookupError as error:
        raise TemporaryError(make_printable(str(error))) from None
    except (OSError, ValueError) as error:
        raise TemporaryError(make_printable(f"cannot read the job's history ({error}); see its output")) from None

    printer = Printer()
    if page:
        # Imported here, because other commands use this module to find a report.
        from flodl_tw.cli.report_html import format_html

        try:
            Path(page).write_text(format_html(found), encoding="utf-8")
        except OSError as error:
            raise unwritable_error("--html", Path(page), error) from None

    if options[opt.REPORT_JSON]:
        printer.show(json.dumps(found.as_json()))
    elif not page:
        printer.show("\n".join(format_report(found)))
    return TRANSIENT if printer.failed else 0


def find_report(environ: Mapping[str, str], state_dir: Path | None, name: str | None) -> Report:
    """Return the report of the latest job or run, optionally by ``name``. Raise LookupError if there is none.

    The first of these that exists is chosen:

    1. A separate controller's run in ``state_dir``, unless a job or a command began later.
    2. The job that the latest launcher joined. Raise RemoteReportError if its report is elsewhere.
    3. The latest command's own report, unless a job or a join began later.
    4. The latest job.
    """
    directory = JobDirectory(environ, state_dir)
    history = _read_history(directory, name)

    if state_dir and (found := _find_run(_list_controller_runs(state_dir, name), history)):
        return found
    if found := _find_latest_join(directory, history, name):
        return found
    if history.attempt:
        return history.attempt
    if history.jobs:
        return read_job_report(directory, history.jobs[0], log_stored)
    raise LookupError(_explain_missing_report(directory, state_dir, name))


@dataclass(frozen=True)
class _History:
    """The records of a job directory from which a report is chosen."""

    jobs: list[JobRecord]
    """The jobs with the requested name, newest first."""
    joined: JobRecord | None
    """The endpoint that the latest launcher was told to join, even if that job does not have the requested name."""
    attempt: Report | None
    """The latest command's own report, if it has the requested name and none of the above began later."""


def _read_history(directory: JobDirectory, name: str | None) -> _History:
    jobs = [job for job in directory.read_records(log_stored) if name in (None, job.job_id, *job.aliases)]
    joined = directory.read_joined(log_stored)

    attempt = find_attempt(directory, name)
    records = [*jobs, joined] if joined else jobs
    if attempt and any(record.started_at > attempt.began_at for record in records):
        attempt = None

    if jobs and name != jobs[0].job_id and not os.access(directory.path, os.W_OK):
        log_stored(f"{directory.path} is read-only here, so a later job may be missing from it")
    return _History(jobs, joined, attempt)


def find_attempt(directory: JobDirectory, name: str | None) -> Report | None:
    """Return the report that the latest command wrote as it started, or when it failed without a controller."""
    if not os.path.exists(directory.path):
        return None
    attempts = filter(None, map(read_attempt, (directory, directory.get_fallback())))
    reports = [report for report, aliases in attempts if name in (None, *aliases)]
    # A full disk leaves an empty record, which is dated a moment after the fallback's record of the same command.
    return max(reports, key=lambda report: (report.began_at + bool(report.command), report.secs), default=None)


def _list_controller_runs(state_dir: Path, name: str | None) -> dict[Path, float]:
    """Return the time at which each run began, by its path."""
    runs: dict[Path, float] = {}
    # A separate controller's runs are in HOST-PORT/runs.
    for path in (*state_dir.glob("*/runs"), state_dir / "runs"):
        runs |= {run: began_at for run, began_at in list_runs(path).items() if name in (None, run.name)}
    return runs


def _find_run(runs: Mapping[Path, float], history: _History) -> Report | None:
    """Return the report of the latest of ``runs``, unless a job or a command began later."""
    is_only_candidate = len(runs) + len(history.jobs) == 1
    for run in sorted(runs, key=runs.__getitem__, reverse=True):
        has_later_job = history.jobs and history.jobs[0].started_at > runs[run]
        has_later_attempt = history.attempt and history.attempt.began_at > runs[run]
        if has_later_job or has_later_attempt:
            return None

        found = read_report(run, log_stored)
        # Skip the join window that opens after each run.
        if found.rounds or found.result != UNKNOWN or is_only_candidate:
            return found
    return None


def _find_latest_join(directory: JobDirectory, history: _History, name: str | None) -> Report | None:
    """Return the report of the job that the latest launcher joined, unless a job or a command has superseded it."""
    joined = history.joined
    if joined is None or name not in (None, *joined.aliases):
        return None
    if history.jobs and history.jobs[0].started_at >= joined.started_at:
        return None

    if history.attempt is None:
        return _read_joined_report(directory, history.jobs, joined)
    if history.attempt.began_at == joined.started_at:
        # This node was never admitted, but the job may have run without it.
        with suppress(LookupError):
            return _read_joined_report(directory, history.jobs, joined)
    return None


def _read_joined_report(directory: JobDirectory, jobs: list[JobRecord], joined: JobRecord) -> Report:
    """Return the joined job's report if its controller shares this directory, or raise RemoteReportError."""
    job = next((job for job in jobs if _is_join_target(job, joined)), None)
    if job is not None:
        found = read_job_report(directory, job, log_stored)
        slack = 0 if directory.has_ended(job.job_id) or found.result == CUT_OFF else STALE_SECS
        may_have_run_until = found.began_at + found.secs + slack
        if may_have_run_until >= joined.started_at:
            return found

    endpoint = format_endpoint(joined.local_address, joined.port)
    earlier = f", or pass --job {jobs[0].job_id} for the last job recorded here" if jobs else ""
    raise RemoteReportError(
        f"the launcher on {joined.hostname} was told to join the controller at {endpoint}; "
        f"if it was admitted, run this command there, with its --state-dir if it has one{earlier}",
        joined,
    )


def _is_join_target(job: JobRecord, joined: JobRecord) -> bool:
    local = (job.local_address, "localhost", "::1") if job.hostname == joined.hostname else ()
    has_address = joined.local_address in (*local, *job.remote_hosts)
    return has_address and job.port == joined.port and job.aliases[:1] == joined.aliases[:1]


def _explain_missing_report(directory: JobDirectory, state_dir: Path | None, name: str | None) -> str:
    try:
        directory.check_private()
    except FileNotFoundError:
        pass
    except OSError:
        # The reason and its remedy have already been printed. The job may well be in that directory.
        return f"no report can be read from {directory.path}"

    problem = f"--job {format_value(name)}: no such job" if name else "no job is recorded"
    hint = "run this command on the controller's host; a separate controller needs --state-dir, here and at its start"
    return f"{problem} in {state_dir or directory.path}; {hint}"
