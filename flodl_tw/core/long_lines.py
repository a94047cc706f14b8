"""Removes the middle of a long line, in constant time and without exposing a secret at either cut."""

from __future__ import annotations

import re
from typing import Final

from flodl_tw.core.redaction import redact_parts
from flodl_tw.core.sanitize import strip_escapes

MAX_LINE_BYTES: Final = 32 * 1024
KEPT_CHARS: Final = 1024
"""A longer line keeps this much of each end."""
EXAMINED_BYTES: Final = 8 * 1024
"""This much of each end is redacted first. The margin beyond the cut has room for a private key."""


def shorten_line(line: bytes) -> bytes:
    """Return the line, or only its redacted ends if it exceeds ``MAX_LINE_BYTES``."""
    if len(line) <= MAX_LINE_BYTES:
        return line
    return f"{_redact_start(line)} … {_redact_end(line)}".encode()


def shorten_lines(data: bytes) -> bytes:
    return b"\n".join(map(shorten_line, data.split(b"\n")))


def count_examined_bytes(data: bytes) -> int:
    """Return how many bytes ``shorten_lines(data)`` would keep or redact, without doing either."""
    if len(data) <= MAX_LINE_BYTES:
        return len(data)
    return sum(len(line) + 1 if len(line) <= MAX_LINE_BYTES else 2 * EXAMINED_BYTES for line in data.split(b"\n"))


def trim_cut_line(data: bytes) -> bytes:
    """Remove a first line that has lost its start. Keep the end of a long one, which is far from that cut."""
    line = re.split(rb"[\r\n]", data, maxsplit=1)[0]
    end = f"… {_redact_end(line)}" if len(line) >= EXAMINED_BYTES else ""
    return end.encode() + data[len(line) :]


def limit_line(line: bytes) -> bytes:
    """Bound a growing line by dropping only bytes that ``shorten_line`` ignores. The result is not safe to show."""
    if len(line) <= MAX_LINE_BYTES + EXAMINED_BYTES:
        return line
    return line[:MAX_LINE_BYTES] + line[-EXAMINED_BYTES:]


def _redact_start(line: bytes) -> str:
    text = _decode(line[:EXAMINED_BYTES])
    cut = _count_kept_chars(text)
    return redact_parts([text[:cut], text[cut:]])[0]


def _redact_end(line: bytes) -> str:
    text = _decode(line[-EXAMINED_BYTES:])
    cut = len(text) - _count_kept_chars(text)
    return redact_parts([text[:cut], text[cut:]])[1]


def _decode(data: bytes) -> str:
    # A color can separate a secret from its name.
    return strip_escapes(data.decode("utf-8", "replace"))


def _count_kept_chars(text: str) -> int:
    # Leave a margin even if most of the bytes were escape sequences.
    return min(KEPT_CHARS, len(text) // 2)
