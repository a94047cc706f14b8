"""Recognizes the warnings on a program's stderr, which do not explain why it failed."""

from __future__ import annotations

import re
from collections.abc import Container, Sequence
from itertools import takewhile
from typing import Final

from flodl_tw.core.diagnosis.signatures import Symptom, classify
from flodl_tw.core.wire.rank_errors import NO_EXCEPTION, RankError, sanitize_field

MAX_WARNING_LINES: Final = 60
MAX_PREFIX_CHARS: Final = 160

# A progress bar or a logger's prefix can precede the place.
_PYTHON: Final = re.compile(
    r"(?P<no_source>>|\bsys)?:[0-9]{1,9}: \w{0,80}Warning: "
    # A category can have any name.
    r"|\.py:[0-9]{1,9}: [A-Z][a-z]+[A-Z]\w*(?<!Error)(?<!Exception): "
)
_WARN_CALL: Final = re.compile(r" +(return )?[\w.]{0,80}warn\w{0,80}\(")
_CODE: Final = re.compile(r"\w[(\[]| [-+*/|]?= |^  ((import|from|return|yield|assert|del) |[a-z]+ .*:$)")
_PROSE: Final = re.compile(r"  ([-*]|[0-9]+\.|[\w']+:?) /?\w")
_NATIVE: Final = re.compile(r"(\[rank[0-9]+\]:)?\[W[0-9]* ")
_NATIVE_END: Final = re.compile(r"\(function \S{1,200}\)$")
_NATIVE_STACK: Final = re.compile(r"Exception raised from |frame #[0-9]+: |<omitting python frames>")
_ONE_LINE: Final = re.compile(
    r"\w+Warning: Enable tracemalloc"
    # Lightning prints neither the category nor the source line.
    r"|\S{0,300}/(site|dist)-packages/\S{1,300}\.py:[0-9]+: (?!ERROR|CRITICAL|FATAL)"
)
_LOG_START: Final = re.compile(r"W[0-9]{4,8} [0-9]{2}:|[-0-9]{10} [0-9:.]+: W |\W{0,4}[Ww]arning[:!\]]")
# NCCL reports its errors as "NCCL WARN".
_LOG_LEVEL: Final = re.compile(r"\bWARNING\b|(?<!NCCL )\bWARN\b|\[[Ww]arn(ing)? *\]")
_TORCH_LOGGER: Final = re.compile(r"^W[0-9]+ \S+ +[0-9]+ \S*\btorch/|WARNING:torch\.|\btorch\.[\w.]+\W{1,5}WARNING")
"""The formats of torch's own handlers, of ``logging.basicConfig``, and of others that put the name before the level."""
_ROUTINE_LEVEL: Final = re.compile(r"\b(INFO|DEBUG)\b|\[(info|debug) *\]|^I[0-9]{4,8} [0-9]{2}:")
_ERROR_LEVEL: Final = re.compile(r"\b(ERROR|CRITICAL|FATAL)\b")
_NOT_A_PREFIX: Final = re.compile(rf"{_ERROR_LEVEL.pattern}|[Ee]rror: |(^| )[A-Za-z]+ [a-z]+:? ")
"""Another level, or the start of a sentence that only mentions a warning."""
_PEER_FAULTS: Final = (Symptom.LOST_PEER, Symptom.NETWORK, Symptom.MISMATCH)


def omit_warnings(lines: Sequence[str], recent: Container[str] = ()) -> list[str]:
    """Return the lines that are not part of a warning, and the ``recent`` warnings of the program's loggers."""
    kept = []
    index = 0
    while index < len(lines):
        length = _measure_warning(lines[index], lines[index + 1 : index + MAX_WARNING_LINES])
        if not length or (lines[index] in recent and _is_program_warning(lines[index])):
            kept.append(lines[index])
        index += length or 1
    return kept


def _is_program_warning(line: str) -> bool:
    """Return whether a line is a logger's warning that comes from neither Python nor torch."""
    is_builtin = _PYTHON.search(line) or _NATIVE.match(line) or _TORCH_LOGGER.search(line, 0, MAX_PREFIX_CHARS)
    return not is_builtin and is_logged_warning(line)


def is_routine_log(line: str) -> bool:
    """Return whether a logger wrote the line at a level below WARNING."""
    level = _ROUTINE_LEVEL.search(line, 0, MAX_PREFIX_CHARS)
    return level is not None and not _NOT_A_PREFIX.search(line, 0, level.start())


def _measure_warning(line: str, following: Sequence[str]) -> int:
    """Return the number of lines of the warning that starts with ``line``, or 0 if none does."""
    header = _PYTHON.search(line)
    if header and not _is_logged_error(header):
        return 1 if header["no_source"] else 1 + _count_python_lines(following)
    if _NATIVE.match(line):
        return 1 if _NATIVE_END.search(line) else 1 + _count_native_lines(following)
    if _ONE_LINE.match(line) or _WARN_CALL.match(line) or is_logged_warning(line):
        return 1
    return 0


def _is_logged_error(header: re.Match[str]) -> bool:
    """Return whether the supposed category is only the first word of a logger's error."""
    return "Warning" not in header[0] and bool(_ERROR_LEVEL.search(header.string, 0, header.start()))


def _count_python_lines(following: Sequence[str]) -> int:
    """Return the number of further lines of a Python warning, which ends with its source line, if it has one."""
    lines = list(takewhile(_can_continue, following))
    sources = [count for count, line in enumerate(lines, 1) if _is_source(line)]
    # The message itself can have indented examples of code.
    calls = [count for count in sources if _WARN_CALL.match(lines[count - 1])]
    return next(iter(calls or sources), 0)


def _is_source(line: str) -> bool:
    """Return whether a line is code that is indented by two spaces. A program can indent its message too."""
    return bool(re.match(r"  \S", line) and (_CODE.search(line) or not _PROSE.match(line)))


def _count_native_lines(following: Sequence[str]) -> int:
    """Return the number of further lines of a warning of torch, which ends with its function or a C++ stack."""
    for count, line in enumerate(takewhile(_can_continue, following), 1):
        if _NATIVE_END.search(line):
            return count
    return len(list(takewhile(_NATIVE_STACK.match, following)))


def _can_continue(line: str) -> bool:
    is_error = line.startswith("Traceback ") or _ERROR_LEVEL.match(line)
    return not (is_error or _PYTHON.search(line) or _NATIVE.search(line))


def is_logged_warning(line: str) -> bool:
    level = _LOG_LEVEL.search(line, 0, MAX_PREFIX_CHARS)
    has_level = level is not None and not _NOT_A_PREFIX.search(line, 0, level.start())
    if not (has_level or _LOG_START.match(line)):
        return False
    # Without this line, a rank that logs a peer's failure and exits would be blamed for it.
    return classify(RankError(NO_EXCEPTION, sanitize_field("message", line))).isdisjoint(_PEER_FAULTS)
