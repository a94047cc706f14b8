"""Finds the error for which torch's C++ code has ended a process, in the lines of its stderr.

The tests are in ``tests/unit/core/diagnosis/test_gpu_errors.py``.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import Final, NamedTuple

from flodl_tw.core.diagnosis.stderr_tail import TRACEBACK
from flodl_tw.core.diagnosis.traceback_text import BOILERPLATE

MAX_MESSAGE_LINES: Final = 8
_FIRST_LINE: Final = re.compile(r"\[[EF][0-9]* [^\]]{0,200}\]| *what\(\):")
"""The start of an error in torch's C++ log, or of an uncaught C++ exception."""
# The watchdog's texts come from libtorch_cuda, checked against torch 2.11 and 2.16.
_PATTERNS: Final = tuple(
    (kind, re.compile(pattern, re.DOTALL))
    for kind, pattern in (
        ("CUDA error", r"CUDA error: (.*)"),
        ("HIP error", r"HIP error: (.*)"),
        ("NCCL watchdog", r"(Watchdog caught .*)"),
        ("NCCL watchdog", r"(nccl hit async error on rank .*)"),
        ("NCCL watchdog", r"(Aborting process on rank .*)"),
        ("NCCL watchdog", r"\] (Operation timed out after .*)"),
        ("NCCL watchdog", r"(NCCL error.*)"),
        # The rest of this message is advice about torch's own timeout, and would read as a collective's.
        ("NCCL watchdog", r"(ProcessGroupNCCL's watchdog got stuck .*?)(?:If you suspect|$)"),
        ("C++ exception", r"what\(\): +(.*)"),
    )
)
"""The type and the message of each error, most specific first."""


class NativeError(NamedTuple):
    type: str
    message: str


def find_native_error(lines: Sequence[str]) -> NativeError | None:
    """Return the most specific error, without the stack frames and notices that follow it."""
    starts = [index for index, line in enumerate(lines) if _FIRST_LINE.match(line)]
    messages = [_read_message(lines[start : start + MAX_MESSAGE_LINES + 1]) for start in starts]
    for kind, pattern in _PATTERNS:
        for message in messages:
            if found := pattern.search(message):
                return NativeError(kind, found[1])
    return None


def _read_message(lines: Sequence[str]) -> str:
    """Return the message that starts in the first line. Its other lines, such as NCCL's reason, have no prefix."""
    for end, line in enumerate(lines[1:], 1):
        # Only the text that torch appends shows that the lines before it are not the program's own output.
        if line.startswith(BOILERPLATE):
            return "\n".join(lines[:end])
        if _FIRST_LINE.match(line) or TRACEBACK in line:
            break
    return lines[0]
