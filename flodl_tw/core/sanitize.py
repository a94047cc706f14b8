"""Escaping and truncation of untrusted text for logs, terminals and errors."""

from __future__ import annotations

import json
import re
from typing import Final

MAX_TEXT_BYTES: Final = 255  # UTF-8 size of a host name, GPU label, libtorch label or run ID.
MAX_VALUE_CHARS: Final = 100
MAX_KEPT_LINES: Final = 6
FIRST_LINE_SHARES: Final = 8
ERROR_LINE_SHARES: Final = 4
"""The room for these lines of a shortened message. Any other line gets one share."""
TOTAL_SHARES: Final = 16
"""A line that is cut keeps at least its shares of this total."""
MAX_WHOLE_LINE_CHARS: Final = 360
"""A longer line is usually a list or general advice, of which the start is enough."""
MAX_SENTENCE_CHARS: Final = 320
MAX_WORD_CHARS: Final = 20
_NEGATION: Final = re.compile(r" ((?:no|not|never|without|cannot|\w+n't) (?:\w+ ){0,3})$", re.IGNORECASE)
_SENTENCE_END: Final = re.compile(r"(?<=[.!?])(?<! vs\.) (?=[A-Z(])|(?<=\)\.) ")
_ITEM_DETAILS: Final = re.compile(r" for \S+:|[0-9][0-9, ]*")
"""The parts that vary in a list such as torch's size mismatches: item names and numbers."""
_ERROR_LINE: Final = re.compile(r"(error|exception):", re.IGNORECASE)
# A control sequence such as a color, an operating system command such as a hyperlink, or a character set.
_ESCAPE: Final = re.compile(r"\x1b(?:\[[0-?]*[ -/]*[@-~]|\][^\x07\x1b\n]*(?:\x07|\x1b\\)|\([0-B])")


def is_too_long(text: str) -> bool:
    return len(text) > MAX_TEXT_BYTES or (not text.isascii() and len(text.encode("utf-8")) > MAX_TEXT_BYTES)


def quote_name(text: str) -> str:
    """Quote a name or label, truncating it if it exceeds ``MAX_TEXT_BYTES``."""
    return format_value(text) if is_too_long(text) else repr(text)


def format_value(value: object) -> str:
    """Format a JSON value for an error. Truncate strings and omit the contents of containers."""
    match value:
        case str():
            return repr(value[:MAX_VALUE_CHARS] + "…" if len(value) > MAX_VALUE_CHARS else value)
        case list():
            return f"(a list of {len(value)})"
        case dict():
            return "(an object)"
    return json.dumps(value)


def is_printable(text: str) -> bool:
    """Like ``str.isprintable``, but accept the zero-width joiners that emoji, Persian and Indic scripts need."""
    return text.isprintable() or text.replace("\u200c", "").replace("\u200d", "").isprintable()


def make_printable(text: str, max_chars: int | None = None) -> str:
    """Escape unprintable characters, and optionally truncate to ``max_chars`` characters."""
    text = text if is_printable(text) else repr(text)[1:-1]
    return text if max_chars is None else truncate(text, max_chars)


def truncate(text: str, max_chars: int) -> str:
    """Truncate to ``max_chars`` characters, including the ellipsis."""
    return text if len(text) <= max_chars else text[: max_chars - 1] + "…"


def strip_escapes(text: str) -> str:
    """Remove a terminal's escape sequences."""
    return _ESCAPE.sub("", text)


def shorten(text: str, max_chars: int) -> str:
    """Collapse a message to one line of at most ``max_chars`` characters.

    The reason often follows a long value or general advice. One line therefore loses its middle, and of several
    lines, some are dropped and the long ones lose their ends.
    """
    lines = [" ".join(words) for line in text.splitlines() if (words := line.split())]
    whole = " ".join(lines)
    if len(whole) <= max_chars:
        return whole
    if len(lines) > 1:
        return _shorten_lines(lines, max_chars)
    end = _keep_end(whole, max_chars // 4)
    return f"{_truncate_words(whole, max_chars - len(end) - 1)} {end}"


def abbreviate(line: str, min_chars: int) -> str:
    """Return the first ``min_chars`` characters and the rest of their sentence, because half of one can mislead."""
    if len(line) <= min_chars:
        return line
    found = _SENTENCE_END.search(line, min_chars)
    end = found.start() if found else len(line)
    return shorten(line[:end], MAX_SENTENCE_CHARS) + (" …" if end < len(line) else "")


def _keep_end(text: str, chars: int) -> str:
    """Return the words in the last ``chars`` characters, together with a negation just before them."""
    end = text[-chars:]
    end = end[end.find(" ", 0, MAX_WORD_CHARS) + 1 :]
    negation = _NEGATION.search(text.removesuffix(end)[-chars:])
    return negation[1] + end if negation else end


def _shorten_lines(lines: list[str], max_chars: int) -> str:
    last = len(lines) - 1
    key_lines = [0, *(index for index, line in enumerate(lines) if _ERROR_LINE.search(line))][: MAX_KEPT_LINES // 2]
    wanted = list(dict.fromkeys([*key_lines, last, *range(min(last, MAX_KEPT_LINES))]))[:MAX_KEPT_LINES]
    shares = {index: ERROR_LINE_SHARES if index in key_lines else 1 for index in wanted} | {0: FIRST_LINE_SHARES}
    whole, cut = _choose_lines(lines, shares, max_chars)
    kept = sorted(whole + cut)
    parts = {index: lines[index] + ("" if index == last or index + 1 in kept else " …") for index in kept}
    room = max_chars + 1 - sum(len(parts[index]) + 1 for index in whole)
    shares = {index: shares[index] for index in cut}
    # Short lines go first, and leave the rest of their room to the long ones.
    for index in sorted(cut, key=lambda index: len(parts[index]) / shares[index]):
        parts[index] = _truncate_words(parts[index], room * shares[index] // sum(shares.values()) - 1)
        room -= len(parts[index]) + 1
        del shares[index]
    return " ".join(parts.values())


def _choose_lines(lines: list[str], shares: dict[int, int], max_chars: int) -> tuple[list[int], list[int]]:
    """Return the indexes of the lines to keep whole, and of those that share the remaining room.

    A line that does not fit is dropped if it nearly repeats a whole one, as in a list of size mismatches.
    """
    templates = {index: _ITEM_DETAILS.sub("", lines[index]) for index in shares}
    sizes = {index: len(lines[index]) + len(" … ") for index in shares}
    reserved = {index: min(sizes[index], max_chars * share // TOTAL_SHARES) for index, share in shares.items()}
    whole: list[int] = []
    cut: list[int] = []
    for index in sorted(shares, key=lambda index: (-shares[index], sizes[index])):
        similar = {other for other in reserved if templates[other] == templates[index]}
        taken = sum(size for other, size in reserved.items() if other in whole + cut or other not in similar)
        if sizes[index] <= min(MAX_WHOLE_LINE_CHARS, max_chars - taken):
            reserved[index] = sizes[index]
            whole.append(index)
        elif similar.intersection(whole):
            del reserved[index]
        else:
            cut.append(index)
    return whole, cut


def _truncate_words(text: str, max_chars: int) -> str:
    """Truncate between words, unless that would drop a long one."""
    if len(text) <= max_chars:
        return text
    space = text.rfind(" ", max(0, max_chars - MAX_WORD_CHARS), max_chars)
    return text[: max_chars - 1 if space < 0 else space].rstrip("…") + "…"
