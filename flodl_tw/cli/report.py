"""The ``report`` command: shows a job's report from its files, without a controller."""

from __future__ import annotations

import json
from collections.abc import Mapping
from pathlib import Path

from flodl_tw.cli.report_html import format_html
from flodl_tw.cli.terminal import Printer, log
from flodl_tw.config import command_options as opt
from flodl_tw.config.reader import OptionReader
from flodl_tw.core.addresses import format_endpoint
from flodl_tw.core.errors import TRANSIENT, TemporaryError
from flodl_tw.core.sanitize import format_value, make_printable
from flodl_tw.core.status.report import Report
from flodl_tw.core.status.report_text import format_report
from flodl_tw.core.status.timeline import UNKNOWN
from flodl_tw.storage.job_dir import JobDirectory, JobRecord
from flodl_tw.storage.report_reader import STALE_SECS, list_runs, read_report
from flodl_tw.util.files import unwritable_error


def _warn(line: str) -> None:
    log(make_printable(line), "warn")


def report(args: Mapping[str, object], program: list[str], environ: Mapping[str, str]) -> int:
    options = OptionReader(args, environ)
    state_dir, page = options[opt.REPORT_STATE_DIR], options[opt.HTML]
    try:
        found = find_report(environ, Path(state_dir) if state_dir else None, options[opt.JOB])
    except LookupError as error:
        raise TemporaryError(make_printable(str(error))) from None
    except (OSError, ValueError) as error:
        raise TemporaryError(make_printable(f"cannot read the job's history ({error}); see its output")) from None
    printer = Printer()
    if page:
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
    jobs = [job for job in directory.read_records(_warn) if name in (None, job.job_id, *job.aliases)]
    runs: dict[Path, float] = {}
    # A separate controller's runs are in HOST-PORT/runs.
    for path in (*state_dir.glob("*/runs"), state_dir / "runs") if state_dir else ():
        runs |= {run: began_at for run, began_at in list_runs(path).items() if name in (None, run.name)}
    for run in sorted(runs, key=runs.__getitem__, reverse=True):
        if jobs and jobs[0].started_at > runs[run]:
            break
        found = read_report(run, _warn)
        # Skip the join window that opens after each run.
        if found.rounds or found.result != UNKNOWN or len(runs) + len(jobs) == 1:
            return found
    joined = directory.read_joined(_warn)
    if joined and name in (None, *joined.aliases) and not (jobs and jobs[0].started_at >= joined.started_at):
        return _find_joined(directory, jobs, joined)
    if jobs:
        return _read_job(directory, jobs[0])
    problem = f"--job {format_value(name)}: no such job" if name else "no job is recorded"
    hint = "run this command on the node that ran the controller, or pass its --state-dir"
    raise LookupError(f"{problem} in {state_dir or directory.path}; {hint}")


def _find_joined(directory: JobDirectory, jobs: list[JobRecord], joined: JobRecord) -> Report:
    """Return the report of the job that a launcher joined, if its controller shares this directory."""
    for job in jobs:
        local = (job.local_address, "localhost", "::1") if job.hostname == joined.hostname else ()
        is_endpoint = joined.local_address in (*local, *job.remote_hosts)
        if is_endpoint and job.port == joined.port and job.aliases[:1] == joined.aliases[:1]:
            found = _read_job(directory, job)
            slack = 0 if directory.has_ended(job.job_id) else STALE_SECS
            if found.began_at + found.secs + slack >= joined.started_at:
                return found
            break
    endpoint = format_endpoint(joined.local_address, joined.port)
    earlier = f", or pass --job {jobs[0].job_id} for the last job recorded here" if jobs else ""
    raise LookupError(
        f"the job launched on {joined.hostname} has its controller at {endpoint}, "
        f"which keeps the report; run this command there, with its --state-dir if it has one{earlier}"
    )


def _read_job(directory: JobDirectory, job: JobRecord) -> Report:
    history = directory.get_history(job.job_id)
    if job.history and not list_runs(history):
        history = Path(job.history)
    for run in list_runs(history):
        found = read_report(run, _warn)
        found.job_id = job.job_id
        return found
    raise LookupError(
        f"job {job.job_id} has no history in {history}: an earlier release started it, it could not write there, "
        f"or the files are only on {job.hostname}; see its output for the result"
    )
