"""Text formatting shared by the dashboard, the command line and logs."""

from __future__ import annotations

import re
import signal
from collections import Counter
from collections.abc import Iterable, Sequence
from itertools import pairwise
from typing import Final

MAX_LISTED_PIDS: Final = 16
MAX_LISTED_RANGES: Final = 8
MAX_LISTED_ROUNDS: Final = 8
MAX_LISTED_SPARES: Final = 8
_NUMBER: Final = re.compile("[1-9][0-9]*")
PHASE_DESCRIPTIONS: Final = {
    "waiting": "the join window is open",
    "staging": "quorum is met, and the operator can start the run",
    "forming": "membership is final, and assignments are being sent",
    "training": "every host has received its assignment",
    "done": "all ranks exited with code 0",
    "failed": "the run was aborted, quorum was not met, or a rank failed",
}
ACTIVITY_NAMES: Final = {"progressing": "training"}
"""The words for the timeline's activities, where they differ from the JSON values."""
HELPER_NAMES: Final = {
    "thread": "a thread",
    "loader": "a DataLoader worker",
    "checkpoint": "its checkpoint process",
    "child": "a child process",
}
"""The names of what a rank can wait for, by the kind that its probe reports."""
HOST_STATE_NAMES: Final = {"in": "joined", "getting-ready": "preparing", "silent": "not responding"}
"""The words for a host's statuses, where they differ from the JSON values."""


def pluralize(noun: str, count: int) -> str:
    return noun if count == 1 else f"{noun}s"


def format_count(count: int, noun: str) -> str:
    """Return ``1 host`` or ``2 hosts``."""
    return f"{count} {pluralize(noun, count)}"


def format_fraction(count: int, total: int, noun: str) -> str:
    """Return a phrase such as ``3 of 8 ranks``."""
    return f"{count} of {format_count(total, noun)}"


def collapse_repeats(labels: Iterable[str]) -> list[str]:
    """Collapse repeated labels, as in ``2 x A100``."""
    return [label if count == 1 else f"{count} x {label}" for label, count in Counter(labels).items()]


def join_truncated(items: Sequence[object], max_items: int, separator: str = ", ") -> str:
    """Join the first ``max_items`` items and count the rest, as in ``a, b and 3 more``."""
    more = len(items) - max_items
    return separator.join(map(str, items[:max_items])) + (f" and {more} more" if more > 0 else "")


def omit_importlib(frames: Sequence[str]) -> tuple[str, ...]:
    """Omit importlib's frames, as tracebacks do. The last one stays, because it may be reading a hung file system."""
    callers = (frame for frame in frames[:-1] if not frame.startswith("<frozen importlib."))
    return *callers, *frames[-1:]


def format_pids(pids: Sequence[int]) -> str:
    return f"{pluralize('PID', len(pids))} {join_truncated(list(map(str, sorted(pids))), MAX_LISTED_PIDS)}"


def format_signal(number: int) -> str:
    try:
        return signal.Signals(number).name
    except ValueError:
        return f"signal {number}"


def format_kill(code: int, *, is_signal_unknown: bool = False) -> str:
    """Describe a negative exit code."""
    return f"killed by {'a signal' if is_signal_unknown else format_signal(-code)}"


def format_exit_code(code: int) -> str:
    """Format an exit code as ``code N``, followed by the signal, if any."""
    if code == -1:
        # "code -1" would read as the program's own exit(-1).
        return "signal SIGHUP"
    if code < 0:
        return f"code {code} ({format_kill(code)})"
    return f"code {code}"


def format_duration(secs: int) -> str:
    """Format seconds as ``52 s``, ``4 min 52 s``, ``2 h 3 min`` or ``54 days 2 h``."""
    minutes, seconds = divmod(secs, 60)
    hours, minutes = divmod(minutes, 60)
    if hours >= 48:
        return f"{hours // 24} days {hours % 24} h"
    if hours:
        return f"{hours} h {minutes} min"
    return f"{minutes} min {seconds} s" if minutes else f"{seconds} s"


def format_timeout(secs: float) -> str:
    """Format a timeout as ``0.5 s``, ``5 min`` or ``5 min 30 s``."""
    return f"{secs:g} s" if secs < 60 else re.sub(" 0 [a-z]+$", "", format_duration(round(secs)))


def format_ranges(numbers: Sequence[int], total: int = 0) -> str:
    """Format numbers as ranges, such as ``0-7, 12``, truncated after ``MAX_LISTED_RANGES`` ranges.

    If ``numbers`` is only the start of a list, ``total`` is that list's length.
    """
    if not numbers:
        return ""
    if max(total, len(numbers)) == 1:
        return str(numbers[0])
    if isinstance(numbers, range) and numbers.step == 1:
        return f"{numbers[0]}-{numbers[-1]}"
    starts = [index for index, (previous, number) in enumerate(pairwise(numbers), 1) if number != previous + 1]
    ends = [*starts, len(numbers)][:MAX_LISTED_RANGES]
    ranges = []
    for first, end in zip([0, *starts], ends, strict=False):
        ranges.append(str(numbers[first]) if end == first + 1 else f"{numbers[first]}-{numbers[end - 1]}")
    more = max(total, len(numbers)) - ends[-1]
    return ", ".join(ranges) + (f" and {more} more" if more else "")


def format_ranks(ranks: Sequence[int], total: int = 0) -> str:
    """Return ``rank 3`` or ``ranks 0-7, 12``."""
    return f"{'rank' if max(total, len(ranks)) == 1 else 'ranks'} {format_ranges(ranks, total)}"


def describe_departure(signal_name: str | None) -> str:
    """Return why a host stops its ranks and leaves. It has no signal if it has lost its ssh launcher."""
    return f"its agent received {signal_name}" if signal_name else "its agent lost its connection to the launcher"


def mask_numbers(text: str) -> str:
    """Replace every number but 0 with 1. The errors of a large job differ mostly in ranks, addresses and times."""
    return _NUMBER.sub("1", text)


def format_goal(quorum: int, target: int | None, note: str = "") -> str:
    """Return a phrase such as ``quorum 4, target 8``, with ``note`` after the quorum."""
    return f"quorum {quorum}{note}" + ("" if target is None else f", target {target}")


def describe_hard_cap(remaining: str) -> str:
    return f"the run fails in {remaining}, at the maximum join timeout, if no world has formed"


def describe_slow_stop(ranks: Sequence[int], total: int, secs: int, remedy: str) -> str:
    """Say that ``ranks``, which are the first of ``total``, have another ``secs`` to exit."""
    wait = f"waiting up to {format_timeout(secs)} for {format_ranks(ranks, total)} to save and exit"
    return f"{wait}; to end the wait, {remedy}"


def describe_kill(ranks: str, grace: float, *, has_shell: bool) -> str:
    """Say that ``ranks``, such as "ranks 0-3", outlasted the grace period."""
    text = f"killed the remaining processes of {ranks} after a grace period of {grace:g} s"
    text += "; if they were saving, pass a longer --stop-grace"
    return f"{text}, and end a wrapper script with exec python so that the signal arrives" if has_shell else text


def describe_quarantine(reason: str, number: int | None) -> str:
    """Return the reason for a quarantine, unless the cause of round ``number`` states it."""
    return reason if number is None else f"its fault ended round {number}"


def describe_rounds(
    number: int,
    restarts: int,
    left: int | None,
    ended: Sequence[tuple[int, Sequence[str], int]],
    waiting: Sequence[tuple[str, int]],
    shown: Iterable[str] = (),
) -> list[str]:
    """Describe a run's past rounds and spare hosts, if any.

    ``ended`` holds (round, lines of its cause, seconds into the run), and ``waiting`` holds (host, rank count).
    A cause's details are omitted if an earlier round or ``shown`` has them all.
    """
    lines = []
    known = set(shown)
    if ended:
        budget = "no limit" if left is None else f"{left} left"
        lines.append(f"round {number}; {format_count(restarts, 'restart')} after a failure, {budget}")
        for n, (reason, *details), secs in ended[-MAX_LISTED_ROUNDS:]:
            headline = f"round {n} ended {format_duration(secs)} into the run: {reason}"
            is_repeated = bool(details) and known.issuperset(details)
            lines += [f"{headline}, as above"] if is_repeated else [headline, *(f"  {line}" for line in details)]
            known.update(details)
    for host, ranks in waiting[:MAX_LISTED_SPARES]:
        lines.append(f"{host} is a spare with {format_count(ranks, 'rank')}")
    return lines
