"""The ``jobs`` command: lists the jobs in the job directory, newest first.

It contacts no controller, so a step can be as old as the report's last save. It omits what has no job ID in this
directory: a command that failed before it started a controller, a node whose controller has another home directory, and
the runs of a separate controller.
"""

from __future__ import annotations

import json
import os
import re
import socket
import sys
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass
from typing import Final

from flodl_tw.cli.job_labels import label_commands, label_differences
from flodl_tw.cli.job_table import Cell, fit_table
from flodl_tw.cli.screen import choose_colorizer
from flodl_tw.cli.status_text import format_table
from flodl_tw.cli.terminal import Printer, log_stored
from flodl_tw.config import command_options as opt
from flodl_tw.config.reader import OptionReader
from flodl_tw.core.addresses import format_endpoint
from flodl_tw.core.errors import TRANSIENT
from flodl_tw.core.formatting import format_duration
from flodl_tw.core.sanitize import make_printable
from flodl_tw.core.status.report import CUT_OFF, DONE, RUNNING, STOPPING, Report
from flodl_tw.core.status.report_evidence import describe_stop, format_group
from flodl_tw.core.status.report_text import RESULT_NAMES, join_cause_lines
from flodl_tw.core.status.timeline import STALLED, UNKNOWN
from flodl_tw.storage.job_dir import JobDirectory, JobRecord
from flodl_tw.storage.liveness import STALE_SECS
from flodl_tw.storage.report_reader import read_job_report

MAX_NAME_CHARS: Final = 32
_BATCH_OPTIONS: Final = ("--no-python", "--rdzv-")
_DIRECTORIES: Final = re.compile(r"(?<![\w:/.-])/(?:[^\s/;]+/)+")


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
    step: int | None = None
    stall: str | None = None
    error: str | None = None
    address: str | None = None


def jobs(args: Mapping[str, object], program: list[str], environ: Mapping[str, str]) -> int:
    options = OptionReader(args, environ)
    directory = JobDirectory(environ)
    as_json = options[opt.JOBS_JSON]
    printer = Printer(choose_colorizer(sys.stdout, options))
    found = list(summarize_jobs(directory, log_stored))
    if as_json:
        printer.show(json.dumps({"jobs": list(map(asdict, found))}))
    elif found:
        for line in format_jobs(found, _get_terminal_columns()):
            printer.show(line)
    else:
        log_stored(f"no job is recorded in {directory.path}; start one with flodl-tw launch")
    return TRANSIENT if printer.failed else 0


def _get_terminal_columns() -> int | None:
    if sys.stdout is None or not sys.stdout.isatty():
        return None
    return os.get_terminal_size(sys.stdout.fileno()).columns or None


def summarize_jobs(directory: JobDirectory, warn: Callable[[str], None]) -> Iterator[JobSummary]:
    """Yield the jobs, newest first, and report damaged ones through ``warn``."""
    for job in directory.read_records(warn):
        try:
            yield _summarize(directory, job, read_job_report(directory, job, warn))
        except LookupError as error:
            yield JobSummary(job.job_id, job.aliases, job.hostname, job.started_at, cause=str(error))
        except (OSError, ValueError) as error:
            warn(f"ignoring {directory.path / job.job_id}: {error}")


def _summarize(directory: JobDirectory, job: JobRecord, report: Report) -> JobSummary:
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
        step=None if report.steps is None else report.steps.step,
        stall=_find_stall(report),
        error=report.error,
        address=None if directory.has_ended(job.job_id) else _find_address(job, report),
    )


def _find_address(job: JobRecord, report: Report) -> str | None:
    """Return the ``HOST:PORT`` at which this machine reaches a live job's controller."""
    is_recent = time.time() - report.began_at - report.secs < STALE_SECS
    is_unfinished = report.result == UNKNOWN or report.is_stopping
    if report.result != RUNNING and not (is_unfinished and is_recent):
        return None

    if job.remote_hosts:
        return format_endpoint(job.remote_hosts[0], job.port)
    # Another machine's loopback address would lead to whatever has that port on this one.
    is_local = report.result == RUNNING or job.hostname == socket.gethostname()
    return format_endpoint(job.local_address, job.port) if is_local else None


def _describe_cause(report: Report) -> str | None:
    """Return why a job ended and how its ranks stopped, in one line."""
    reason = _join_reason_lines(report)
    if report.rounds:
        last_round = report.rounds[-1]
        if last_round.stop_failures:
            reason = f"{reason}; a checkpoint may be incomplete"
        elif last_round.killed:
            reason = f"{reason}; {format_group(last_round.killed)} outlasted the grace period"

    stop = describe_stop(report)
    if stop is None:
        return reason
    return f"{stop}; {reason}" if report.result in (CUT_OFF, UNKNOWN) else f"{reason}; {stop}"


def _join_reason_lines(report: Report) -> str | None:
    """Return the reason in one line, without the stack frames that would push its exception out of sight."""
    frames = {frame for entry in report.rounds for frame in entry.stack}
    lines = [line for line in report.reason_lines if line not in frames and not line.startswith(" ")]
    return join_cause_lines(lines, report.error) or report.reason


def _find_stall(report: Report) -> str | None:
    """Return the headline of the stall that a job was in when it last saved its report, unless it has ended."""
    may_be_running = report.result in (RUNNING, UNKNOWN)
    is_stalled = bool(report.segments) and report.segments[-1].kind == STALLED
    if not (may_be_running and is_stalled and report.rounds):
        return None

    last_round = report.rounds[-1]
    if last_round.end is not None:
        return None
    return last_round.stall_lines[0] if last_round.stall_lines else last_round.stall


def format_jobs(found: Sequence[JobSummary], max_columns: int | None) -> Iterator[str]:
    commands = [(job.script, _omit_batch_options(job)) for job in found]
    labels = zip(label_commands(commands, is_complete=max_columns is None), label_differences(commands), strict=True)
    rows = list(map(_format_row, found, labels))
    if all(job.step is None for job in found):
        for row in rows:
            del row["STEP"]
    return format_table(fit_table(rows, max_columns), [job.result for job in found])


def _omit_batch_options(job: JobSummary) -> tuple[str, ...]:
    """Return the command without the options that ``batch`` chooses, some of which differ in every job."""
    slurm_ids = {alias.partition(".")[0] for alias in job.aliases if "." in alias}
    if "--" not in job.command or not any(f"--rdzv-id={name}" in job.command for name in slurm_ids):
        return job.command
    end = job.command.index("--")
    return (*(word for word in job.command[:end] if not word.startswith(_BATCH_OPTIONS)), *job.command[end + 1 :])


def _format_row(job: JobSummary, label: Cell) -> dict[str, Cell]:
    result, cause = _describe_outcome(job)
    return {
        "JOB": [job.job_id],
        "STARTED": [time.strftime("%Y-%m-%d %H:%M", time.localtime(job.began_at))],
        "DURATION": ["-" if job.secs is None else format_duration(round(job.secs))],
        "SCRIPT": label,
        "RESULT": [make_printable(result, MAX_NAME_CHARS)],
        "RESTARTS": ["-" if job.restarts is None else str(job.restarts)],
        "STEP": ["-" if job.step is None else f"{job.step:,}"],
        "CAUSE": list(map(make_printable, _shorten_cause(cause, job.error))),
    }


def _describe_outcome(job: JobSummary) -> tuple[str, str]:
    """Return the result to show for a job, and its cause."""
    result = RESULT_NAMES[DONE] if job.result == DONE else job.display_result
    cause = job.cause or "-"
    is_remote = job.result == UNKNOWN and job.secs is not None

    if result != STOPPING:
        if job.stall:
            result = STALLED
            cause = job.stall
        elif is_remote:
            result = RUNNING
            cause = f"last seen on {job.hostname}; its process cannot be checked from here"

    if is_remote:
        age = max(0, int(time.time() - job.began_at - (job.secs or 0)))
        result += f" {format_duration(age)} ago"
    return result, cause


def _shorten_cause(cause: str, error: str | None) -> Iterator[str]:
    """Yield ever shorter forms of a cause. The rank's own error is the last part to go."""
    yield cause
    yield _DIRECTORIES.sub("…/", cause)
    if error:
        headline = cause.partition("; ")[0]
        yield f"{headline}; {error}"
        yield error
        yield _DIRECTORIES.sub("…/", error)
