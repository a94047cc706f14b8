"""Turns one stream's bytes into whole lines, without the old states of progress bars."""

from __future__ import annotations

import re
from typing import Final

from flodl_tw.core.long_lines import MAX_LINE_BYTES, limit_line
from flodl_tw.core.output_tail import CURSOR_UP, has_text

MAX_NESTED_BARS: Final = 64
_SEPARATOR: Final = re.compile(rb"([\r\n])")


class LineAssembler:
    """Keeps a stream's unfinished line. It decides only at a CR or LF, so the sizes of the writes do not matter.

    A *state* is the text between two such separators. A line is its last state that has any text. The caller must
    pass each line through ``shorten_line``.

    tqdm draws a nested bar by writing newlines, the bar, and as many cursor-ups. Once a line has had such a bar,
    its newline is therefore postponed until the next text shows whether the cursor returns.
    """

    def __init__(self) -> None:
        self._state = b""
        """The text since the last separator."""
        self._line = b""
        """The line as it was at the last separator."""
        self._returns = 0
        self._has_nested_bar = False
        self._postponed: list[bytes] = []

    def feed(self, data: bytes) -> bytes:
        """Add ``data``, and return the lines that it finishes."""
        if b"\n" not in data and b"\r" not in data:
            self._state = limit_line(self._state + data)
            return b""

        data = self._state + data
        if self._is_plain(data):
            lines, newline, self._state = data.rpartition(b"\n")
            return lines + newline

        *pieces, rest = _SEPARATOR.split(data)
        self._state = limit_line(rest)
        finished = []
        for state, separator in zip(pieces[::2], pieces[1::2], strict=True):
            handle = self._handle_return if separator == b"\r" else self._handle_newline
            finished += handle(limit_line(state))
        return _join(finished)

    def peek(self) -> bytes:
        """Return the lines that would remain if the stream ended now."""
        line = self._state if has_text(self._state) else self._line
        above = self._postponed
        if line:
            above = [row for row in above if not row.endswith(CURSOR_UP)]
        return _join([row for row in (*above, line) if has_text(row.replace(b" ", b""))])

    def _is_plain(self, data: bytes) -> bool:
        """Return whether the lines in ``data`` need no change, which is true of most output."""
        if self._returns or self._postponed:
            return False
        return len(data) <= MAX_LINE_BYTES and b"\r" not in data and CURSOR_UP not in data

    def _handle_return(self, state: bytes) -> list[bytes]:
        finished = self._draw(state)
        self._returns += 1
        # tqdm writes at most two returns before it moves the cursor up.
        if self._returns > 2:
            finished += self._release()
        return finished

    def _handle_newline(self, state: bytes) -> list[bytes]:
        # A single return within a line, as in a value from a file with CRLF, is not a redraw.
        if self._returns == 1 and self._line and has_text(state) and not self._has_nested_bar:
            finished = [*self._release(), self._line]
            self._line = state
        else:
            finished = self._draw(state)

        if self._may_cursor_return(state):
            self._postponed.append(self._line)
        else:
            finished += [*self._release(), self._line or state]

        self._line = b""
        self._returns = 0
        self._has_nested_bar = False
        return finished

    def _draw(self, state: bytes) -> list[bytes]:
        """Replace the line with a new state, and return the postponed lines that this confirms."""
        if has_text(state):
            self._line = state
        if not state.endswith(CURSOR_UP):
            return []

        self._has_nested_bar = True
        depth = state.count(CURSOR_UP)
        outer = self._postponed[-depth] if depth <= len(self._postponed) else b""
        if outer and not outer.endswith(CURSOR_UP):
            self._line = outer
        del self._postponed[-depth:]
        return self._release()

    def _may_cursor_return(self, state: bytes) -> bool:
        """Return whether the newline after ``state`` may only lead to a nested bar."""
        if self._postponed:
            return not self._line and len(self._postponed) < MAX_NESTED_BARS
        if CURSOR_UP in state:
            return state.endswith(CURSOR_UP)
        # Postponing a finished bar would move it below the other stream's later lines.
        return self._has_nested_bar and b"100%" not in state

    def _release(self) -> list[bytes]:
        lines = self._postponed
        self._postponed = []
        return lines


def _join(lines: list[bytes]) -> bytes:
    # Readers would merge a line that ends with a cursor-up into the next bar. A long line must stay over the limit.
    return b"".join((line if len(line) > MAX_LINE_BYTES else line.replace(CURSOR_UP, b"")) + b"\n" for line in lines)
