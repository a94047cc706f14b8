"""``latest.json``, the record of the latest ``launch`` or ``run`` command, which precedes the record of its job.

If the job directory is full, read-only or hung, the launcher records the start of the job under
``/tmp/flodl-tw-UID-HASH``, so that ``report`` on that machine does not show an earlier job in its place. Another
machine cannot see that record. It can usually still detect a job that ran on a full disk, and warns if the directory is
read-only.

Every ``launch`` or ``run`` command counts as a job, unless it only prints ``--help``. If the latest one failed before
it could start any ranks, ``report`` shows its error instead of an earlier job. A command that fails before it has
started a controller gets no job ID, and is kept only until the next one starts.
"""

from __future__ import annotations

import json
import os
from collections.abc import Collection
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple

from flodl_tw.core.json_fields import Fields
from flodl_tw.core.status.report import RUNNING, Report
from flodl_tw.core.status.timeline import UNKNOWN
from flodl_tw.storage.job_dir import JobDirectory
from flodl_tw.storage.liveness import check_writer, describe_writer
from flodl_tw.storage.report_reader import parse_report
from flodl_tw.util.files import read_object, write_atomically

NAME: Final = "latest.json"


class Attempt(NamedTuple):
    """A command's report, which has no rounds, and its names for ``--job``."""

    report: Report
    aliases: Collection[str] = ()


def write_attempt(directory: JobDirectory, attempt: Attempt) -> None:
    """Replace the record, or raise OSError. The command's result does not replace a later command's record."""
    report = attempt.report
    path = directory.path / NAME
    directory.create()
    if report.result != RUNNING and (latest := read_attempt(directory)) and latest.report.began_at > report.began_at:
        return
    writer = describe_writer(report.began_at + report.secs)
    text = json.dumps({**report.as_json(), "aliases": list(attempt.aliases), "writer": writer}) + "\n"
    try:
        write_atomically(path, text, 0o600)
    except OSError:
        # An empty file needs no space, and its modification time shows that a later job exists.
        os.close(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_NOFOLLOW, 0o600))
        raise


def read_attempt(directory: JobDirectory) -> Attempt | None:
    path = directory.path / NAME
    # read_records() reports problems with the directory.
    with suppress(OSError):
        directory.check_private()
        try:
            return _parse(read_object(path))
        except (OSError, ValueError):
            return _describe_unreadable(path)
    return None


def _parse(stored: Fields) -> Attempt:
    report = parse_report(stored)
    if report.result == RUNNING:
        report.result, reason = check_writer(stored.get_object("writer"))
        report.reason = f"only its start is recorded; {reason}"
    return Attempt(report, stored.get_strs("aliases"))


def _describe_unreadable(path: Path) -> Attempt:
    reason = f"{path} is empty or damaged, so the disk may have been full; see the job's output for the result"
    return Attempt(Report(began_at=path.stat().st_mtime, result=UNKNOWN, reason=reason))
