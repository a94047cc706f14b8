"""A bounded buffer of a rank's most recent output."""

from __future__ import annotations

import re
from typing import Final

from flodl_tw.core.redaction import mask_registered_secrets, redact_secrets
from flodl_tw.core.sanitize import make_printable

MAX_TAIL_BYTES: Final = 64 * 1024
MAX_ROUND_BYTES: Final = 8 << 20
_STYLING: Final = re.compile(rb"\x1b\[(?:[0-9;]*[mAK]|\?25[hl])|\x1b\]8;[^\x1b\n]*\x1b\\")
"""The colors, links and cursor movements of progress bars and tracebacks."""
_STRAY_RETURN: Final = re.compile(rb"^([^\r\n]+)\r(?=[^\r\n]+\n)", re.MULTILINE)
"""A line's only carriage return, as in a value from a file with CRLF. It is not a redraw."""
_UP_AND_DOWN: Final = b"\x1b[A\n"
"""tqdm writes this between two redraws of a nested bar."""


def archived_bytes_per_rank(world_size: int) -> int:
    """Return each rank's share of the output that the controller keeps for a round."""
    return min(MAX_TAIL_BYTES, MAX_ROUND_BYTES // max(1, world_size))


class OutputTail:
    """The last ``max_bytes`` of a stream. Offsets count from the start of the stream."""

    def __init__(self, max_bytes: int = MAX_TAIL_BYTES) -> None:
        self.end = 0
        self._max_bytes = max_bytes
        self._data = bytearray()

    def append(self, data: bytes) -> None:
        self.end += len(data)
        self._data += data
        del self._data[: max(0, len(self._data) - self._max_bytes)]

    def write_at(self, offset: int, data: bytes) -> None:
        """Append ``data``, discarding earlier data unless the two are contiguous."""
        if offset != self.end:
            self._data.clear()
            self.end = offset
        self.append(data)

    def read(self, offset: int) -> tuple[int, bytes]:
        """Return the first available offset at or after ``offset``, and the data from there."""
        first = self.end - len(self._data)
        start = max(first, offset)
        return start, bytes(self._data[start - first :])

    def read_masked(self, offset: int) -> tuple[int, bytes]:
        """Like ``read``, but hide this host's secrets, which the controller may not know."""
        first, data = self.read(0)
        start = max(first, offset)
        return start, mask_registered_secrets(data)[start - first :]


def _join_nested_redraws(data: bytes) -> bytes:
    """Put a nested bar's redraws on one line, without changing any offset."""
    return data.replace(_UP_AND_DOWN + b"\r", b"\r" * (len(_UP_AND_DOWN) + 1))


def _find_last_redraw(line: bytes) -> tuple[int, int]:
    """Return the bounds of the last text that follows a carriage return, or else of the line's first text."""
    end = len(line)
    while (start := line.rfind(b"\r", 0, end) + 1) and not _STYLING.sub(b"", line[start:end]):
        end = start - 1
    return start, end


def find_bar(data: bytes) -> int:
    """Return the offset of the latest redraw of an unfinished last line, or else the length of ``data``."""
    line = data.rpartition(b"\n")[2]
    if b"\r" not in line:
        return len(data)
    start, _ = _find_last_redraw(line)
    # Include the carriage return, so that a read from this offset finds a bar again.
    return len(data) - len(line) + max(0, start - 1)


def format_lines(data: bytes, prefix: str) -> list[str]:
    """Split output into lines without secrets, the agent's prefix or styling, escaping other control characters.

    Of a line that was redrawn, such as a progress bar, only the last state remains.
    """
    data = _STRAY_RETURN.sub(rb"\1\n", data)
    *complete, unfinished = _join_nested_redraws(data).split(b"\n")
    raw_lines = [*complete, unfinished] if _STYLING.sub(b"", unfinished) else complete
    states = (_STYLING.sub(b"", line[slice(*_find_last_redraw(line))]) for line in raw_lines)
    lines = (state.decode("utf-8", "replace").removeprefix(prefix) for state in states)
    # A private key spans several lines.
    text = redact_secrets("".join(f"{line}\n" for line in lines))
    return [make_printable(line.expandtabs()) for line in text.split("\n")[:-1]]
