"""The text of what a report has kept about a round: its signal, stacks and output."""

from __future__ import annotations

import math
from collections.abc import Iterator

from flodl_tw.core.diagnosis.failure import MAX_CURRENT_SECS
from flodl_tw.core.formatting import MAX_LISTED_RANGES, format_count, format_duration, format_ranks, omit_importlib
from flodl_tw.core.status.report import (
    CUT_OFF,
    DONE,
    INTERRUPTED,
    STOPPED,
    KilledRanks,
    Report,
    RoundReport,
    SharedStack,
    StopFailure,
)


def describe_signal(report: Report) -> str | None:
    """Describe the last round that ended after a forwarded signal, unless the signal is the report's reason."""
    for entry in reversed(report.rounds):
        if entry.signal and entry.result == CUT_OFF and report.stop is None:
            return f"the last signal that the launcher recorded was {entry.signal}"
        if entry.signal_at is not None and entry.end is not None and entry.result != INTERRUPTED:
            ranks = f"the ranks of round {entry.round}" if report.restarts else "the ranks"
            delay = format_duration(max(1, math.ceil(entry.end - entry.signal_at)))
            return f"{ranks} exited within {delay} of receiving {entry.signal} from the launcher"
    return None


def describe_stop(report: Report) -> str | None:
    """Describe a stop that had not finished when the report was saved."""
    stop = report.stop
    if stop is None or stop.state == STOPPED or report.result == DONE:
        return None
    cause = f" after {stop.signal}" if stop.signal else ""
    if stop.state == CUT_OFF:
        return f"the launcher was killed while it was stopping{cause}; a checkpoint may be incomplete"
    return f"when last recorded, the job was stopping{cause}, and its ranks had up to {stop.grace:g} s to exit"


def format_group(group: SharedStack | KilledRanks | StopFailure) -> str:
    """Return the first ranges of ranks, and one count of the others, whether or not the report has kept them."""
    ranks = group.ranks
    range_ends = [index for index in range(1, len(ranks)) if ranks[index] != ranks[index - 1] + 1]
    if len(range_ends) >= MAX_LISTED_RANGES:
        ranks = ranks[: range_ends[MAX_LISTED_RANGES - 1]]
    unlisted = group.rank_count - len(ranks)
    return format_ranks(ranks) + (f" and {unlisted} more" if unlisted > 0 else "")


def _format_age(entry: RoundReport) -> str:
    secs = round(entry.stack_age_secs)
    return f", read {format_duration(secs)} earlier" if secs > MAX_CURRENT_SECS else ""


def list_evidence(entry: RoundReport) -> Iterator[tuple[str, tuple[str, ...]]]:
    if entry.stack and all(entry.stack != group.frames for group in entry.stacks):
        yield f"stack of rank {entry.stack_rank}, innermost call last", omit_importlib(entry.stack)
    for group in entry.stacks:
        handled = (f"while handling {group.handled}",) if group.handled else ()
        title = f"stack of {format_group(group)}{_format_age(entry)}, innermost call last"
        yield title, omit_importlib(group.frames) + handled
    if entry.omitted_stacks:
        yield "not kept", (format_count(entry.omitted_stacks, "other stack"),)
    if entry.output:
        yield f"last output of rank {entry.output_rank}", entry.output
