"""Prints a rank's lines and its progress bar for ``logs``."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Final

from flodl_tw.agent.console import overwrite_line

BAR_SECS: Final = 30
"""The minimum time between two states of a bar in a pipe, which cannot take back the earlier one."""
ERASE_PREVIOUS_LINE: Final = "\x1b[A\r\x1b[K"


@dataclass
class LogPrinter:
    write: Callable[[str], object]
    seconds: Callable[[], float]
    can_redraw: bool

    def __post_init__(self) -> None:
        self._bar = ""
        self._shown_bar = ""
        """The last printed line, if it is a bar."""
        self._bar_due_at = self.seconds()

    def print_lines(self, lines: Sequence[str]) -> None:
        """Print lines that replace the current bar."""
        if not lines:
            return
        if self._shown_bar and self.can_redraw:
            lines = [ERASE_PREVIOUS_LINE + lines[0], *lines[1:]]
        elif self._shown_bar and lines[0] == self._shown_bar:
            lines = lines[1:]
        if lines:
            self.write("\n".join(lines))
        self._bar = ""
        self._shown_bar = ""

    def update_bar(self, bar: str) -> None:
        self._bar = bar
        if not bar.strip() or bar == self._shown_bar:
            return
        if self.can_redraw:
            self.write((ERASE_PREVIOUS_LINE if self._shown_bar else "") + overwrite_line(bar))
            self._shown_bar = bar
        elif self.seconds() >= self._bar_due_at:
            self._bar_due_at = self.seconds() + BAR_SECS
            self.write(bar)
            self._shown_bar = bar

    def finish_bar(self) -> None:
        """Leave the bar's latest state as an ordinary line."""
        if self._bar.strip():
            self.print_lines([self._bar])
        self._shown_bar = ""
