"""The ``report`` command: shows a job's report from its files, without a controller."""

from __future__ import annotations

import json
import os
from collections.abc import Mapping
from contextlib import suppress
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
    """Return the report of the latest job or run, optionally by ``name``. Raise LookupError if there is none."""
    directory = JobDirectory(environ, state_dir)
    jobs = [job for job in directory.read_records(log_stored) if name in (None, job.job_id, *job.aliases)]
    joined = directory.read_joined(log_stored)
    attempt = _find_attempt(directory, name)
    if attempt and any(job and job.started_at > attempt.began_at for job in (*jobs, joined)):
        attempt = None
    if jobs and name != jobs[0].job_id and not os.access(directory.path, os.W_OK):
        log_stored(f"{directory.path} is read-only here, so a later job may be missing from it")
    runs: dict[Path, float] = {}
    # A separate controller's runs are in HOST-PORT/runs.
    for path in (*state_dir.glob("*/runs"), state_dir / "runs") if state_dir else ():
        runs |= {run: began_at for run, began_at in list_runs(path).items() if name in (None, run.name)}
    for run in sorted(runs, key=runs.__getitem__, reverse=True):
        has_later_job = jobs and jobs[0].started_at > runs[run]
        has_later_attempt = attempt and attempt.began_at > runs[run]
        if has_later_job or has_later_attempt:
            break
        found = read_report(run, log_stored)
        # Skip the join window that opens after each run.
        if found.rounds or found.result != UNKNOWN or len(runs) + len(jobs) == 1:
            return found
    is_join_superseded = joined and jobs and jobs[0].started_at >= joined.started_at
    if joined and name in (None, *joined.aliases) and not is_join_superseded:
        if not attempt:
            return _find_joined(directory, jobs, joined)
        if attempt.began_at == joined.started_at:
            # This node was never admitted, but the job may have run without it.
            with suppress(LookupError):
                return _find_joined(directory, jobs, joined)
    if attempt:
        return attempt
    if jobs:
        return read_job_report(directory, jobs[0], log_stored)
    try:
        directory.check_private()
    except FileNotFoundError:
        pass
    except OSError:
        # The reason and its remedy have already been printed. The job may well be in that directory.
        raise LookupError(f"no report can be read from {directory.path}") from None
    problem = f"--job {format_value(name)}: no such job" if name else "no job is recorded"
    hint = "run this command on the controller's host; a separate controller needs --state-dir, here and at its start"
    raise LookupError(f"{problem} in {state_dir or directory.path}; {hint}")


def _find_attempt(directory: JobDirectory, name: str | None) -> Report | None:
    """Return the report that the latest command wrote as it started, or when it failed without a controller."""
    if not os.path.exists(directory.path):
        return None
    attempts = filter(None, map(read_attempt, (directory, directory.get_fallback())))
    reports = [report for report, aliases in attempts if name in (None, *aliases)]
    # A full disk leaves an empty record, which is dated a moment after the fallback's record of the same command.
    return max(reports, key=lambda report: (report.began_at + bool(report.command), report.secs), default=None)


def _find_joined(directory: JobDirectory, jobs: list[JobRecord], joined: JobRecord) -> Report:
    """Return the report of the job that a launcher joined, if its controller shares this directory."""
    for job in jobs:
        local = (job.local_address, "localhost", "::1") if job.hostname == joined.hostname else ()
        is_endpoint = joined.local_address in (*local, *job.remote_hosts)
        if is_endpoint and job.port == joined.port and job.aliases[:1] == joined.aliases[:1]:
            found = read_job_report(directory, job, log_stored)
            slack = 0 if directory.has_ended(job.job_id) or found.result == CUT_OFF else STALE_SECS
            if found.began_at + found.secs + slack >= joined.started_at:
                return found
            break
    endpoint = format_endpoint(joined.local_address, joined.port)
    earlier = f", or pass --job {jobs[0].job_id} for the last job recorded here" if jobs else ""
    raise RemoteReportError(
        f"the launcher on {joined.hostname} was told to join the controller at {endpoint}; "
        f"if it was admitted, run this command there, with its --state-dir if it has one{earlier}",
        joined,
    )
