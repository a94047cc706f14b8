"""Terminal colors and in-place redrawing."""

from __future__ import annotations

import os
from collections.abc import Callable, Sequence
from itertools import accumulate
from textwrap import wrap
from typing import Final, TextIO
from unicodedata import east_asian_width

from flodl_tw.agent.console import is_terminal
from flodl_tw.config import command_options as opt
from flodl_tw.config.reader import OptionReader

BOLD = 1
DIM = 2
RED = 31
GREEN = 32
YELLOW = 33
PHASE_COLORS: Final = {"done": GREEN, "training": GREEN, "failed": RED}
LEVEL_COLORS: Final = {"warn": YELLOW, "error": RED, "critical": RED}


class StyledLine(str):
    """A sanitized line whose ``span`` has ``color`` on a terminal. Table rows are never wrapped."""

    color: int | None
    span: slice
    is_row: bool

    def __new__(cls, text: str, color: int | None, span: slice = slice(None), *, is_row: bool = False) -> StyledLine:
        self = super().__new__(cls, text)
        self.color = color
        self.span = span
        self.is_row = is_row
        return self


def choose_colorizer(stream: TextIO, options: OptionReader) -> Callable[[str], str]:
    """Return ``colorize``, or ``str`` if the stream is not a terminal or color is disabled."""
    is_disabled = options[opt.NO_COLOR] or bool(options.get_env("NO_COLOR"))
    return colorize if is_terminal(stream, options.environ) and not is_disabled else str


def colorize(line: str) -> str:
    """Add ANSI color codes to a StyledLine. Return any other line unchanged."""
    if not isinstance(line, StyledLine) or line.color is None:
        return line
    start, stop, _ = line.span.indices(len(line))
    return f"{line[:start]}\x1b[{line.color}m{line[start:stop]}\x1b[0m{line[stop:]}"


def count_columns(text: str) -> int:
    """Return the width of printable text on a terminal."""
    return len(text) if text.isascii() else sum(2 if east_asian_width(char) in ("W", "F") else 1 for char in text)


def truncate_columns(text: str, max_columns: int) -> str:
    """Truncate to a width on a terminal, including the ellipsis."""
    if count_columns(text) <= max_columns:
        return text
    kept = sum(width < max_columns for width in accumulate(map(count_columns, text[:max_columns])))
    return text[:kept] + "…"


def _wrap_line(line: str, columns: int) -> list[str]:
    first, *rest = wrap(line, max(20, columns), subsequent_indent="    ") or [""]
    if not isinstance(line, StyledLine):
        return [first, *rest]
    return [line] if line.is_row else [StyledLine(first, line.color, line.span), *rest]


class Screen:
    """A display that redraws in place. Earlier output scrolls up and the last frame stays, so it needs no cleanup."""

    def __init__(self, stream: TextIO, paint: Callable[[str], str]) -> None:
        self._stream = stream
        self._paint = paint
        self._has_drawn = False

    def draw(self, lines: Sequence[str]) -> None:
        """Draw as many lines as fit. The terminal truncates wide table rows."""
        size = os.get_terminal_size(self._stream.fileno())
        height = max(1, (size.lines or 24) - 1)
        lines = [part for line in lines for part in _wrap_line(line, size.columns or 80)]
        if len(lines) > height:
            lines = [*lines[: height - 1], f"… {len(lines) - height + 1} more lines: enlarge the window"]
        start = "" if self._has_drawn else "\n" * height
        self._has_drawn = True
        text = "".join(f"{self._paint(line)}\x1b[K\n" for line in lines)
        self._stream.write(f"{start}\x1b[H\x1b[?7l{text}\x1b[?7h\x1b[J")
        self._stream.flush()
