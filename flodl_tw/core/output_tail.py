"""A bounded buffer of a rank's most recent output."""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import Final

from flodl_tw.core.redaction import mask_registered_secrets, redact_parts, redact_secrets
from flodl_tw.core.sanitize import make_printable

MAX_TAIL_BYTES: Final = 64 * 1024
MAX_ROUND_BYTES: Final = 8 << 20
CURSOR_UP: Final = b"\x1b[A"
ERASE_LINE: Final = b"\r \r"
"""Replaces an unfinished line, even if the text that follows is empty."""
_CUT_LINE: Final = re.compile(rb"\A[^\r\n]*(?:\r*\n)?")
_STYLING: Final = re.compile(rb"\x1b\[(?:[0-9;]*[mAK]|\?25[hl])|\x1b\]8;[^\x1b\n]*\x1b\\")
"""The colors, links and cursor movements of progress bars and tracebacks."""
_STRAY_RETURN: Final = re.compile(rb"^([^\r\n]+)\r(?=[^\r\n]+\n)", re.MULTILINE)
"""A line's only carriage return, as in a value from a file with CRLF. It is not a redraw."""
_UP_AND_DOWN: Final = CURSOR_UP + b"\n"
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
        """Replace everything from ``offset`` on. Discard the earlier data too if that would leave a gap."""
        first = self.end - len(self._data)
        kept = offset - first if first <= offset <= self.end else 0
        del self._data[kept:]
        self.end = offset
        self.append(data)

    def read(self, offset: int) -> tuple[int, bytes]:
        """Return the first available offset at or after ``offset``, and the data from there."""
        first = self.end - len(self._data)
        start = max(first, offset)
        return start, bytes(self._data[start - first :])

    def read_masked(self, offset: int) -> tuple[int, bytes]:
        """Like ``read``, but hide this host's secrets, which the controller may not know."""
        start, data = self.read(offset)
        masked = mask_registered_secrets(bytes(self._data))
        return start, masked[len(masked) - len(data) :]

    def read_lines(self, offset: int) -> tuple[int, bytes]:
        """Like ``read``, but skip a first line that may have lost its start, and with it the name of a secret."""
        start, data = self.read(offset)
        whole = _CUT_LINE.sub(b"", data) if start > offset else data
        return start + len(data) - len(whole), whole


def has_text(data: bytes) -> bool:
    """Return whether ``data`` has anything other than styling."""
    return bool(_STYLING.sub(b"", data))


def _join_nested_redraws(data: bytes) -> bytes:
    """Put a nested bar's redraws on one line, without changing any offset."""
    return data.replace(_UP_AND_DOWN + b"\r", b"\r" * (len(_UP_AND_DOWN) + 1))


def _find_last_redraw(line: bytes) -> tuple[int, int]:
    """Return the bounds of the last text that follows a carriage return, or else of the line's first text."""
    end = len(line)
    while (start := line.rfind(b"\r", 0, end) + 1) and not has_text(line[start:end]):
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
    # A private key spans several lines.
    text = redact_secrets("".join(f"{line}\n" for _, line in _split_lines(data, prefix)))
    return [make_printable(line.expandtabs()) for line in text.split("\n")[:-1]]


def index_lines(data: bytes, prefix: str) -> dict[int, str]:
    """Like ``format_lines``, but map the offset at which each line ends to that line."""
    lines = dict(_split_lines(data, prefix))
    redacted = redact_parts([f"{line}\n" for line in lines.values()])
    printable = (make_printable(line.removesuffix("\n").expandtabs()) for line in redacted)
    return dict(zip(lines, printable, strict=True))


def _split_lines(data: bytes, prefix: str) -> Iterator[tuple[int, str]]:
    """Yield the offset at which each line ends, and the line's last state."""
    data = _STRAY_RETURN.sub(rb"\1\n", data)
    lines = _join_nested_redraws(data).split(b"\n")
    if not has_text(lines[-1]):
        lines.pop()

    end = 0
    for line in lines:
        end = min(end + len(line) + 1, len(data))
        states = line.rpartition(ERASE_LINE)[2]
        state = _STYLING.sub(b"", states[slice(*_find_last_redraw(states))])
        yield end, state.decode("utf-8", "replace").removeprefix(prefix)
