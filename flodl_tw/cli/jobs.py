"""The ``jobs`` command: lists the jobs in the job directory, newest first."""

from __future__ import annotations

import json
import sys
import time
from collections.abc import Callable, Iterator, Mapping
from dataclasses import asdict, dataclass
from typing import Final

from flodl_tw.cli.job_labels import label_commands
from flodl_tw.cli.screen import choose_colorizer
from flodl_tw.cli.status_text import format_table
from flodl_tw.cli.terminal import Printer, log_stored
from flodl_tw.config import command_options as opt
from flodl_tw.config.reader import OptionReader
from flodl_tw.core.errors import TRANSIENT
from flodl_tw.core.formatting import format_duration
from flodl_tw.core.sanitize import make_printable
from flodl_tw.core.status.report import CUT_OFF, DONE, RUNNING, STOPPING, Report
from flodl_tw.core.status.report_evidence import describe_stop, format_group
from flodl_tw.core.status.report_text import RESULT_NAMES
from flodl_tw.core.status.timeline import UNKNOWN
from flodl_tw.storage.job_dir import JobDirectory, JobRecord
from flodl_tw.storage.report_reader import read_job_report

HEADER: Final = ("JOB", "STARTED", "DURATION", "SCRIPT", "RESULT", "RESTARTS", "CAUSE")
MAX_NAME_CHARS: Final = 32
MAX_CAUSE_CHARS: Final = 120


@dataclass(frozen=True, slots=True)
class JobSummary:
    """One job in the list. The field names are JSON keys."""

    job_id: str
    aliases: tuple[str, ...]
    hostname: str
    began_at: float
    secs: float | None = None
    script: str | None = None
    result: str = UNKNOWN
    restarts: int | None = None
    cause: str | None = None
    command: tuple[str, ...] = ()
    display_result: str = UNKNOWN


def jobs(args: Mapping[str, object], program: list[str], environ: Mapping[str, str]) -> int:
    options = OptionReader(args, environ)
    directory = JobDirectory(environ)
    as_json = options[opt.JOBS_JSON]
    printer = Printer(choose_colorizer(sys.stdout, options))
    found = list(summarize_jobs(directory, log_stored))
    if as_json:
        printer.show(json.dumps({"jobs": list(map(asdict, found))}))
    elif found:
        labels = label_commands([(job.script, job.command) for job in found])
        for line in format_table([HEADER, *map(_format_row, found, labels)], [job.result for job in found]):
            printer.show(line)
    else:
        log_stored(f"no job is recorded in {directory.path}; start one with flodl-tw launch")
    return TRANSIENT if printer.failed else 0


def summarize_jobs(directory: JobDirectory, warn: Callable[[str], None]) -> Iterator[JobSummary]:
    """Yield the jobs, newest first, and report damaged ones through ``warn``."""
    for job in directory.read_records(warn):
        try:
            yield _summarize(job, read_job_report(directory, job, warn))
        except LookupError as error:
            yield JobSummary(job.job_id, job.aliases, job.hostname, job.started_at, cause=str(error))
        except (OSError, ValueError) as error:
            warn(f"ignoring {directory.path / job.job_id}: {error}")


def _summarize(job: JobRecord, report: Report) -> JobSummary:
    # The report of a running job is saved only periodically.
    elapsed = round(time.time() - report.began_at, 3) if report.result == RUNNING else 0
    is_stopping = report.is_stopping and report.result in (RUNNING, UNKNOWN)
    return JobSummary(
        job.job_id,
        job.aliases,
        job.hostname,
        report.began_at,
        secs=max(report.secs, elapsed),
        script=report.script,
        result=report.result,
        restarts=report.restarts,
        cause=None if report.result in (RUNNING, DONE) else _describe_cause(report),
        command=report.command,
        display_result=STOPPING if is_stopping else report.display_result,
    )


def _describe_cause(report: Report) -> str | None:
    """Return the reason in one line, without the stack frames that would push its exception out of sight."""
    frames = {frame for entry in report.rounds for frame in entry.stack}
    lines = [line for line in report.reason_lines if line not in frames and not line.startswith(" ")]
    reason = "; ".join(lines) or report.reason
    if report.rounds and report.rounds[-1].stop_failures:
        reason = f"{reason}; a checkpoint may be incomplete"
    elif report.rounds and (killed := report.rounds[-1].killed):
        reason = f"{reason}; {format_group(killed)} outlasted the grace period"
    stop = describe_stop(report)
    if stop is None:
        return reason
    return f"{stop}; {reason}" if report.result in (CUT_OFF, UNKNOWN) else f"{reason}; {stop}"


def _format_row(job: JobSummary, label: str) -> tuple[str, ...]:
    result = RESULT_NAMES[DONE] if job.result == DONE else job.display_result
    cause = job.cause or "-"
    if job.result == UNKNOWN and job.secs is not None:
        age = max(0, int(time.time() - job.began_at - job.secs))
        if job.display_result != STOPPING:
            result = RUNNING
            cause = f"last seen on {job.hostname}; its process cannot be checked from here"
        result += f" {format_duration(age)} ago"
    return (
        job.job_id,
        time.strftime("%Y-%m-%d %H:%M", time.localtime(job.began_at)),
        "-" if job.secs is None else format_duration(round(job.secs)),
        label,
        make_printable(result, MAX_NAME_CHARS),
        "-" if job.restarts is None else str(job.restarts),
        make_printable(cause, MAX_CAUSE_CHARS),
    )
