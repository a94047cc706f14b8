"""Reads a run's report and a job's last output from the archive."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Final

from flodl_tw.config.shell_commands import hide_shell_commands
from flodl_tw.core.diagnosis.failure import FailureKind
from flodl_tw.core.formatting import format_count
from flodl_tw.core.json_fields import Fields, decode_object
from flodl_tw.core.status.report import CUT_OFF, RUNNING, Report, infer_kind, read_secs
from flodl_tw.core.status.report_update import apply_update
from flodl_tw.core.status.stored_output import StoredOutput
from flodl_tw.core.status.timeline import UNKNOWN
from flodl_tw.storage.job_dir import JobDirectory, JobRecord
from flodl_tw.storage.liveness import check_writer
from flodl_tw.util.files import read_object, read_text

SUFFIX: Final = ".report"
UPDATE_SUFFIX: Final = ".update"
OUTPUT_SUFFIX: Final = ".output"


def read_saved(run: Path) -> Fields:
    """Return the JSON of a run's report, with its latest update. Raise OSError or ValueError if it is unreadable."""
    saved = read_object(run.with_suffix(SUFFIX))
    with suppress(OSError, ValueError):
        return apply_update(saved, read_object(run.with_suffix(UPDATE_SUFFIX)))
    return saved


def parse_report(stored: Fields) -> Report:
    """Return a stored report, or raise ShapeError."""
    report = Report.from_json(stored)
    # Releases up to 0.12.3 stored the command of --health-check.
    report.command = (*report.command[:1], *hide_shell_commands(report.command[1:]))
    return report


def list_runs(directory: Path) -> dict[Path, float]:
    """Return the start time of each archived run, by its path without a suffix."""
    runs = {}
    for path in (*directory.glob("*.jsonl"), *directory.glob(f"*{SUFFIX}")):
        with suppress(OSError, ValueError):
            # The modification time remains if the summary cannot be read.
            runs[path.with_suffix("")] = path.stat().st_mtime
            runs[path.with_suffix("")] = read_secs(read_object(path.with_suffix(".json")), "began_at")
    return runs


def read_report(run: Path, warn: Callable[[str], None]) -> Report:
    """Return the stored report, or else what the run's events show. Raise OSError or ValueError on failure.

    If a stored report has no result, it takes the one in the events, or else the one that its writer's state implies.
    """
    path = run.with_suffix(SUFFIX)
    try:
        stored = read_saved(run)
        report = parse_report(stored)
        result, reason = check_writer(stored.get_object("writer"))
    except (OSError, ValueError) as error:
        if not isinstance(error, FileNotFoundError):
            warn(f"{path} is unusable ({error}); showing only what the run's events contain")
        report = _replay_events(run.with_suffix(".jsonl"), warn)
        reason = "no result is recorded: the run is still active, or its controller was killed"
        _set_missing_results(report, UNKNOWN, reason)
        return report

    if report.stop is not None and report.is_stopping and result == CUT_OFF:
        report.stop = replace(report.stop, state=CUT_OFF)

    if report.result == RUNNING and result != RUNNING:
        # A full disk may have had room for the last event, but not for a new report.
        replayed = _replay_if_ended(run.with_suffix(".jsonl"), warn)
        if replayed is not None and replayed.result != RUNNING:
            result = replayed.result
            reason = replayed.reason
            report.is_aborted = replayed.is_aborted

    _set_missing_results(report, result, reason)
    return report


def _set_missing_results(report: Report, result: str, reason: str | None) -> None:
    """Give a result to the run and to each round that has recorded none."""
    if report.result == RUNNING:
        report.result = result
        report.reason = reason

    for entry in report.rounds:
        if entry.result == RUNNING:
            shares_result = entry is report.rounds[-1] and result in (RUNNING, CUT_OFF)
            entry.result = result if shares_result else UNKNOWN


def _find_history(directory: JobDirectory, job: JobRecord) -> Path:
    history = directory.get_history(job.job_id)
    return Path(job.history) if job.history and not list_runs(history) else history


def is_launcher_alive(directory: JobDirectory, job: JobRecord) -> bool:
    """Return whether a job's launcher may still be running. Raise OSError or ValueError if its report is unreadable."""
    for run in list_runs(_find_history(directory, job)):
        result, _ = check_writer(read_saved(run).get_object("writer"))
        if result != UNKNOWN:
            return result == RUNNING
    return not directory.has_ended(job.job_id)


def read_job_report(directory: JobDirectory, job: JobRecord, warn: Callable[[str], None]) -> Report:
    """Return a job's report. Raise LookupError if it has none here, and OSError or ValueError if it is unreadable."""
    history = _find_history(directory, job)
    for run in list_runs(history):
        found = read_report(run, warn)
        found.job_id = job.job_id
        return found
    raise LookupError(
        f"job {job.job_id} has no history in {history}: an earlier release started it, it could not write there, "
        f"or the files are only on {job.hostname}; see its output for the result"
    )


def read_job_output(directory: JobDirectory, job_id: str, warn: Callable[[str], None]) -> StoredOutput:
    """Return the output that a job has stored, if any. Report an unreadable file through ``warn``."""
    try:
        history = _find_history(directory, directory.read_job(job_id))
        paths = list(history.glob(f"*{OUTPUT_SUFFIX}"))
    except (OSError, ValueError):
        # A newer job has just displaced this one.
        return StoredOutput()

    for path in paths:
        try:
            return StoredOutput.from_json(read_object(path))
        except (OSError, ValueError) as error:
            warn(f"{path} is unusable ({error}); see the job's own output or log files")
    return StoredOutput()


def _replay_if_ended(path: Path, warn: Callable[[str], None]) -> Report | None:
    """Return the report that the events show, or None if they are unreadable or do not mention the run's end."""
    from flodl_tw.core.run.events import RunEnded

    with suppress(OSError, ValueError):
        # Searching is much faster than replaying, which matters in a list of many killed jobs.
        if RunEnded.NAME in read_text(path):
            return _replay_events(path, warn)
    return None


def _replay_events(path: Path, warn: Callable[[str], None]) -> Report:
    # Few commands replay events, and this import would slow all of them.
    from flodl_tw.core.status.report_builder import ReportBuilder

    builder = None
    now = 0.0
    damaged = 0
    for line in filter(str.strip, read_text(path).splitlines()):
        try:
            event = Fields(decode_object(line, "the line"))
            now = read_secs(event, "time")
            builder = builder or ReportBuilder(now)
            builder.apply(event, now)
        except ValueError:
            damaged += 1

    if builder is None or not builder.report.run_id:
        raise ValueError(f"{path.name} contains no events")
    if damaged:
        warn(f"{path}: skipped {format_count(damaged, 'damaged line')}; the report may be incomplete")

    for entry in builder.report.rounds:
        is_aborted = builder.report.is_aborted and entry.cause == builder.report.reason
        entry.kind = FailureKind.ABORTED.value if is_aborted else infer_kind(entry.cause)
    return builder.build(now)
