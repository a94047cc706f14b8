"""Reads the source lines of a rank's stack frames."""

from __future__ import annotations

import math
import os
import time
from collections.abc import Iterable
from contextlib import suppress
from typing import Final, NamedTuple

from flodl_tw.core.frames import StackFrame

MAX_FILE_BYTES: Final = 2 << 20


class _Source(NamedTuple):
    lines: list[bytes]
    is_changed: bool = False


def add_source_lines(pid: int, frames: Iterable[StackFrame], started_at: float = math.inf) -> tuple[StackFrame, ...]:
    """Return the frames with their source lines, as the process sees its files. This blocks on a dead mount.

    Frames are marked if their file was modified after the Unix time ``started_at``.
    """
    files: dict[str, _Source] = {}
    result = []
    for frame in frames:
        if frame.file not in files:
            base = "root" if os.path.isabs(frame.file) else "cwd"
            files[frame.file] = _read_source(f"/proc/{pid}/{base}/{frame.file}", started_at)
        source = files[frame.file]
        # Python runs a file with a bad byte in a comment, and blame needs its lines. A strict decoder would lose them.
        code = b"".join(source.lines[frame.line - 1 : frame.line]).decode("utf-8-sig", "replace")
        quoted = StackFrame.sanitized(frame.function, frame.file, frame.line, code)
        result.append(quoted._replace(is_changed=source.is_changed))
    return tuple(result)


def _read_source(path: str, started_at: float) -> _Source:
    # Reading a pipe, such as a script on /dev/stdin, would take the program's input.
    with suppress(OSError):
        if os.path.isfile(path):
            with open(path, "rb") as file:
                lines = file.read(MAX_FILE_BYTES).splitlines()
                # A time in the future comes from another machine's clock, and proves nothing.
                return _Source(lines, started_at < os.fstat(file.fileno()).st_mtime <= time.time())
    return _Source([])
