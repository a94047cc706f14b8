"""The summary that ends a job's console output on every host."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from signal import SIGKILL, SIGTERM
from typing import Final

from flodl_tw.core.diagnosis.failure import FailureKind, RunFailure
from flodl_tw.core.diagnosis.failure_text import format_cause
from flodl_tw.core.formatting import mask_numbers
from flodl_tw.core.run.state import RoundResult, RunState
from flodl_tw.core.status.report import FAILED, INTERRUPTED, Report
from flodl_tw.core.status.report_text import format_result

MAX_EARLIER_ROUNDS: Final = 3
MAX_HEADLINE_CHARS: Final = 89
"""With a timestamp and the prefix, this makes 119 columns."""
_EARLIER_LABEL: Final = "earlier, in round"
_STOPS: Final = (FailureKind.STOPPED, FailureKind.ABORTED, FailureKind.PREEMPTED)


def format_summary(
    report: Report,
    state: RunState,
    command: str = "",
    interruption: str = "",
    warnings: Iterable[str] = (),
    stall_headline: str = "",
) -> list[str]:
    """Summarize an ended job. Return no lines if it was healthy or stopped before it began.

    A failure comes last, after the earlier rounds that led to it. A stop comes first, because they did not cause it.

    ``command`` shows the job's report. ``interruption`` replaces the report's reason for an interrupted job, and
    ``stall_headline`` the headline of its last stall.
    """
    failure = state.failure if report.result == FAILED else None
    if not _needs_summary(report, state, failure):
        return []

    lines = _format_headline(report, command)
    lines += warnings
    earlier = _select_earlier_rounds(report, state)

    if report.result == INTERRUPTED or (failure is not None and failure.kind in _STOPS):
        lines += _list_last_stall(report, earlier, stall_headline)
        lines += _explain_failure(report, failure) if failure else _explain_interruption(report, state, interruption)
        lines += _list_earlier_rounds(earlier, None, _EARLIER_LABEL)
        lines += _list_undecided_failure(report, earlier)
        return lines

    lines += _list_earlier_rounds(earlier, failure, "round")
    if failure is not None:
        if _is_killed(failure):
            lines += _list_last_stall(report, earlier, stall_headline)
        lines += _explain_failure(report, failure)
    elif report.result == FAILED:
        # The ranks have succeeded, but their stdout or a background save is incomplete.
        lines.append(str(report.reason))
    return lines


def _needs_summary(report: Report, state: RunState, failure: RunFailure | None) -> bool:
    if failure is not None:
        was_stopped_before_start = failure.kind is FailureKind.STOPPED and not report.rounds
        return not was_stopped_before_start

    # Without a summary, the notice of a stall could be the last line, as if the job had died in it.
    was_disturbed = bool(state.ended_rounds) or state.has_stalled
    return report.result == INTERRUPTED or was_disturbed


def _format_headline(report: Report, command: str) -> list[str]:
    """Return the job's result and the command that shows its report, on one line if they fit."""
    result = f"job {format_result(report)}"
    if not command:
        return [result]
    headline = f"{result}. Details: {command}"
    return [headline] if len(headline) <= MAX_HEADLINE_CHARS else [result, f"  Details: {command}"]


def _select_earlier_rounds(report: Report, state: RunState) -> list[RoundResult]:
    """Return the rounds that ended in a restart, except one that the job's interruption ended."""
    if report.result != INTERRUPTED:
        return list(state.ended_rounds)

    # If a restart is left, the signal ends the round as a departure of whichever host reports it first.
    interrupted = {entry.round for entry in report.rounds if entry.result == INTERRUPTED}
    return [ended for ended in state.ended_rounds if ended.round not in interrupted]


def _explain_failure(report: Report, failure: RunFailure) -> list[str]:
    # A launcher that gives up stops its controller, and replaces the report's reason with its own.
    if failure.kind is FailureKind.STOPPED and not report.reason_lines:
        return [f"the controller's launcher gave up: {report.reason}"]
    return format_cause(failure)


def _explain_interruption(report: Report, state: RunState, interruption: str) -> list[str]:
    if interruption:
        return [interruption]
    if state.failure and state.failure.is_from_window:
        # Another host received the signal, and the job then waited for a replacement.
        return format_cause(state.failure)
    return [str(report.reason)]


def _is_killed(failure: RunFailure) -> bool:
    """Return whether a rank was killed from outside, so that its failure does not explain a stall."""
    return failure.kind is FailureKind.RANK_EXIT and failure.exit_code in (-SIGTERM, -SIGKILL)


def _list_last_stall(report: Report, earlier: list[RoundResult], stall_headline: str) -> Iterator[str]:
    """Yield the stall during which the job ended, if any."""
    for entry in report.rounds[-1:]:
        if entry.stall and all(ended.round != entry.round for ended in earlier):
            headline, *details = entry.stall_lines or (entry.stall,)
            yield from (stall_headline or headline, *(f"  {line}" for line in details))


def _list_undecided_failure(report: Report, earlier: list[RoundResult]) -> Iterator[str]:
    """Yield the failure of the last round, if the operator aborted the job before that could lead to a restart."""
    for entry in report.rounds[-1:]:
        is_listed = any(ended.round == entry.round for ended in earlier)
        if report.is_aborted and entry.has_failed and entry.cause_lines and not is_listed:
            headline, *details = entry.cause_lines
            yield from (f"{_EARLIER_LABEL} {entry.round}: {headline}", *(f"  {line}" for line in details))


def _list_earlier_rounds(earlier: list[RoundResult], final: RunFailure | None, label: str) -> Iterator[str]:
    """Yield the causes of the last few restarts. Details that a later failure repeats are left to it."""
    rounds = earlier[-MAX_EARLIER_ROUNDS:]
    reasons = [*(ended.reason for ended in rounds), final]
    for ended, later in zip(rounds, reasons[1:], strict=True):
        cause = ended.reason
        headline, *details = format_cause(cause, is_brief=True) if isinstance(cause, RunFailure) else [cause]
        if details and _is_repeat(cause, later):
            yield f"{label} {ended.round}: {headline.removesuffix(':')}, as below"
        else:
            yield from (f"{label} {ended.round}: {headline}", *details)


def _is_repeat(first: RunFailure | str, second: RunFailure | str | None) -> bool:
    if not isinstance(first, RunFailure) or not isinstance(second, RunFailure):
        return False
    # The notes under a machine fault are about that machine.
    if FailureKind.HOST_FAULT in (first.kind, second.kind) and first.detail != second.detail:
        return False
    return _identify_cause(first) == _identify_cause(second)


def _identify_cause(failure: RunFailure) -> tuple[object, ...]:
    """Return the brief details, and the callers, handled exceptions and whole message that they omit."""
    details = format_cause(failure, is_brief=True)[1:]
    branches = [place.branches for place in failure.locations]
    path = None if failure.raised is None else failure.raised.path
    return details, branches, path, mask_numbers(failure.error or "")
