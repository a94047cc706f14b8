"""The calls that led to a rank's error. They are only shown, and no rule reads them."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from itertools import groupby
from typing import Final

from flodl_tw.core.frames import StackFrame, cut_at_quote, is_installed, omit_infrastructure, shorten_file
from flodl_tw.core.redaction import redact_secrets
from flodl_tw.core.sanitize import make_printable

MAX_SHOWN_FRAMES: Final = 5
MAX_HANDLED: Final = 2
MAX_ENTRY_CHARS: Final = 160
OMITTED: Final = "…"
"""Stands for two or more frames."""


@dataclass(frozen=True, slots=True)
class ErrorPath:
    """The formatted frames around an error's line, innermost first."""

    callees: tuple[str, ...] = ()
    """The frames of the installed packages that the line called."""
    callers: tuple[str, ...] = ()
    handled: tuple[str, ...] = ()
    """The type and the place of the exceptions that were being handled, newest first."""


NO_PATH: Final = ErrorPath()


def sanitize_entry(text: str) -> str:
    """Return bounded, printable text without secrets or string literals, for routes that need no token."""
    return make_printable(cut_at_quote(redact_secrets(text)), MAX_ENTRY_CHARS)


def trace_path(frames: Sequence[StackFrame], place: StackFrame | None) -> ErrorPath:
    """Return the calls around ``place``. ``frames`` starts with the innermost one."""
    # A recursion repeats its frames.
    relevant = list(dict.fromkeys(omit_infrastructure(frames)))
    if place is None or place not in relevant:
        return NO_PATH
    position = relevant.index(place)
    # The frames of a trainer or a decorator would displace the user's own callers.
    calls = relevant[: position + 1]
    calls += [frame for frame in relevant[position + 1 :] if is_installed(frame) == is_installed(place)]
    if _ends_with_entry_point(calls[position:]):
        calls.pop()
    last = len(calls) - 1
    preferred = dict.fromkeys([0, position, last, min(position + 1, last), *range(last)])
    shown = [calls[index] for index in preferred][:MAX_SHOWN_FRAMES]
    callees = _format_frames(calls[:position], shown)
    callers = _format_frames(calls[position + 1 :], shown)
    return ErrorPath(callees, callers)


def _ends_with_entry_point(calls: Sequence[StackFrame]) -> bool:
    """Return whether the outermost frame only calls ``main``, or the one function on the stack of a short script."""
    if len(calls) < 2 or calls[-1].function != "<module>":
        return False
    is_short_script = len(calls) == 2 and calls[0].file == calls[1].file
    return is_short_script or calls[-2].function == "main"


def _format_frames(frames: Sequence[StackFrame], shown: Sequence[StackFrame]) -> tuple[str, ...]:
    entries: list[str] = []
    for is_shown, group in groupby(frames, shown.__contains__):
        run = list(group)
        if is_shown or len(run) == 1:
            entries += [sanitize_entry(str(frame._replace(file=shorten_file(frame.file)))) for frame in run]
        else:
            entries.append(OMITTED)
    return tuple(entries)
