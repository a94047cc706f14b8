"""The text form of a report."""

from __future__ import annotations

import shlex
import time
from collections.abc import Iterable, Iterator
from typing import Final

from flodl_tw.core.diagnosis.failure import FailureKind
from flodl_tw.core.diagnosis.stop_errors import describe_peer_kill, describe_stop_failure
from flodl_tw.core.formatting import ACTIVITY_NAMES, describe_kill, format_count, format_duration
from flodl_tw.core.sanitize import make_printable, truncate
from flodl_tw.core.status.report import DONE, FAILED, RUNNING, Report, RoundReport
from flodl_tw.core.status.report_evidence import describe_signal, describe_stop, format_group, list_evidence
from flodl_tw.core.status.step_text import describe_position, describe_repeated, describe_round_steps

MAX_LISTED_HOSTS: Final = 16
MAX_BRIEF_CHARS: Final = 240
RESULT_NAMES: Final = {DONE: "succeeded", "cut-off": "ended without a result", "unknown": "result unknown"}


def format_secs(secs: float) -> str:
    return f"{secs:.1f} s" if secs < 10 else format_duration(round(secs))


def _format_time(at: float) -> str:
    return time.strftime("%Y-%m-%d %H:%M:%S %Z", time.localtime(at))


def _name_result(result: str) -> str:
    return RESULT_NAMES.get(result, result)


def format_result(report: Report) -> str:
    restarts = f" and {format_count(report.restarts, 'restart')}" if report.restarts else ""
    return f"{_name_result(report.display_result)} after {format_secs(report.secs)}{restarts}"


def format_headline(report: Report) -> str:
    if report.job_id:
        name = f"job {report.job_id}"
    elif report.run_id:
        name = f"run {report.run_id}"
    else:
        name = "job"
    return f"{name}: {format_result(report)}"


def format_totals(report: Report) -> dict[str, str]:
    """Describe the time and share of each activity that took any."""
    total = sum(report.totals.values())
    return {
        kind: f"{ACTIVITY_NAMES.get(kind, kind)} {format_secs(secs)} ({secs / total:.0%})"
        for kind, secs in report.totals.items()
        if secs >= 0.05
    }


def join_cause_lines(lines: Iterable[str], error: str | None) -> str:
    """Return a cause in one line. A space joins the lines of its ``error``, and a semicolon joins the others."""
    parts: list[str] = []
    for line in lines:
        if parts and f"{parts[-1]} {line}" in (error or ""):
            parts[-1] += f" {line}"
        else:
            parts.append(line)
    return "; ".join(parts)


def _format_reason(report: Report, reason: str) -> str:
    """Return the reason, shortened if a round gives it in full."""
    is_repeated = any(entry.cause == reason for entry in report.rounds)
    if report.result == FAILED and report.reason_lines:
        return report.reason_lines[0] if is_repeated else join_cause_lines(report.reason_lines, report.error)
    return truncate(reason, MAX_BRIEF_CHARS) if is_repeated else reason


def list_properties(report: Report) -> Iterator[tuple[str, str]]:
    if report.reason:
        yield "reason", _format_reason(report, report.reason)
    if signal := describe_signal(report):
        yield "signal", signal
    if stop := describe_stop(report):
        yield "stop", stop
    if report.command:
        yield "command", shlex.join(report.command)
    yield "started", _format_time(report.began_at)
    if report.host_count:
        size = f"{format_count(report.world_size, 'rank')} on {format_count(report.host_count, 'host')}"
        names = ", ".join(report.hosts[:MAX_LISTED_HOSTS])
        yield "hosts", f"{size}: {names}" + (", ..." if report.host_count > MAX_LISTED_HOSTS else "")
    versions = {"Python": report.python_version, "torch": report.torch_version}
    if known := [f"{name} {version}" for name, version in versions.items() if version]:
        yield "versions", ", ".join(known)
    if report.rounds and (omitted := report.restarts + 1 - len(report.rounds)):
        yield "omitted", format_count(omitted, "earlier round")


def list_step_properties(report: Report) -> Iterator[tuple[str, str]]:
    if report.steps is not None:
        yield "reached", describe_position(report.steps, has_ended=report.result != RUNNING)
    if repeated := describe_repeated(report.repeated_steps):
        yield "undone", repeated


def format_round_steps(entry: RoundReport) -> str | None:
    if entry.steps is None:
        return None
    return describe_round_steps(entry.steps, entry.repeated_steps, has_ended=entry.result != RUNNING)


def format_round(report: Report, entry: RoundReport) -> str:
    title = f"round {entry.round}: {_name_result(entry.display_result)}"
    if entry.end is None:
        return f"{title}, started at {_format_time(report.began_at + entry.start)}"
    return f"{title} at {_format_time(report.began_at + entry.end)}, after {format_secs(entry.end - entry.start)}"


def list_last_stop_problems(report: Report) -> list[str]:
    """Return a line for each save that the stop of the last round may have lost."""
    return [line for entry in report.rounds[-1:] for line in _list_stop_problems(entry)]


def _list_stop_problems(entry: RoundReport) -> Iterator[str]:
    for failure in entry.stop_failures:
        yield describe_stop_failure(format_group(failure), failure.error, is_shared=not failure.ranks)

    killed = entry.killed
    if killed and entry.stop_failures:
        yield describe_peer_kill(killed.grace)
    elif killed:
        yield describe_kill(format_group(killed), killed.grace, has_shell=killed.has_shell)


def list_causes(entry: RoundReport) -> Iterator[tuple[str, ...]]:
    """Yield a headline and its details for each of the following that the round has.

    1. Its last stall, unless its cause describes that already.
    2. Its cause.
    3. The ranks that died or were killed while they were stopping.
    4. If it failed, the sources of faults that hosts could not read.
    """
    if entry.stall and entry.kind not in (FailureKind.HANG.value, FailureKind.HOST_FAULT.value):
        stall_lines = tuple(line for line in entry.stall_lines if line not in entry.cause_lines)
        yield stall_lines or (entry.stall,)

    if entry.cause:
        cause_lines = entry.cause_lines or (entry.cause,)
        yield *cause_lines, *entry.late_faults

    for problem in _list_stop_problems(entry):
        yield (problem,)

    if entry.result == FAILED and entry.unread_sources:
        sources = (f"{name} ({format_count(count, 'host')})" for name, count in entry.unread_sources.items())
        yield (f"not readable: {', '.join(sources)}",)


def format_report(report: Report) -> list[str]:
    rows = (
        *list_properties(report),
        ("time", ", ".join(format_totals(report).values())),
        *list_step_properties(report),
    )
    lines = [format_headline(report), *(f"  {label:<9}{text}" for label, text in rows if text)]

    for entry in report.rounds:
        lines += ["", format_round(report, entry)]
        if steps := format_round_steps(entry):
            lines.append(f"  {steps}")
        for headline, *details in list_causes(entry):
            lines += [f"  {headline}", *(f"    {line}" for line in details)]
        for title, block in list_evidence(entry):
            lines += [f"  {title}:", *(f"    {line}" for line in block)]
    return list(map(make_printable, lines))
