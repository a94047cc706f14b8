"""The end of a rank's stderr, in which faulthandler's dump of all threads cannot displace the reason for a crash."""

from __future__ import annotations

import re
from typing import Final

from flodl_tw.core.output_tail import OutputTail

_SIGNAL: Final = r"(Segmentation fault|Bus error|Illegal instruction|Floating.point exception|Aborted)"
FAULT: Final = rf"Fatal Python error: {_SIGNAL}"
TAIL_BYTES: Final = 49152
"""Amount of stderr kept to explain a failure. C++ and Python stacks can follow the reason for an abort."""
MAX_STACK_BYTES: Final = 128 * 1024
"""faulthandler prints up to 100 frames of a thread, each with two names of up to 500 characters."""
MAX_LINE_BYTES: Final = 16 * 1024
MAX_THREADS: Final = 100
"""faulthandler omits older threads, including the main one."""
_FAULT: Final = re.compile(FAULT.encode())
_HEADER: Final = re.compile(rb"(Stack|Current thread|Thread) .*most recent call first\):")
# Unlike a traceback's frames, these have no comma after the line number.
_FRAME: Final = re.compile(rb"  (?:File .*, line [0-9?]+ in |<no Python frame>|Garbage-collecting|\.\.\.\r?$)")
TRACEBACK: Final = "Traceback (most recent call last)"
_DUMP_LINES: Final = (
    # Two processes that crash together can split each other's first line.
    rf"^(Fatal Python error: )*{_SIGNAL}?$",
    r"\(most recent call first\):",
    r'^  File .*", line [0-9?]+ in ',
    r"^  (<.*>|Garbage-collecting|\.\.\.)$",
    r"  Binary file ",
    r"^Extension modules: ",
)
"""The kinds of lines that faulthandler prints after a crash."""
_DUMP_LINE: Final = re.compile("|".join(_DUMP_LINES))


def omit_dumps(text: str) -> str:
    """Remove faulthandler's output line by line, because other processes can write in the middle of it."""
    text, count = re.subn(FAULT, "\n", text)
    if not count:
        return text
    # faulthandler writes a line in pieces, so a traceback can start on the same line.
    return "\n".join(line for line in re.split(r"\r?\n", text) if TRACEBACK in line or not _DUMP_LINE.search(line))


class StderrTail:
    """The last ``max_bytes`` of a stream, not counting the stacks of its latest crash.

    Only two of those stacks are kept: that of the thread that crashed, and the last one, which is the main thread's.
    """

    def __init__(self, max_bytes: int) -> None:
        self._max_bytes = max_bytes
        self._text = OutputTail(max_bytes)
        self._partial = b""
        self._crash_end: int | None = None
        """The offset in ``_text`` after the line that announces the crash."""
        self._crashed = bytearray()
        """The stack of the thread that crashed."""
        self._oldest = bytearray()
        """The last stack so far, unless that is ``_crashed``. faulthandler prints the newest thread first."""
        self._stack = bytearray()
        """The stack that is being printed. It is the same object as one of those two, so extend it in place."""
        self._threads = 0

    @property
    def has_crash(self) -> bool:
        return self._crash_end is not None and self._text.end - self._crash_end < self._max_bytes

    def append(self, data: bytes) -> None:
        data = self._partial + data
        end = data.rfind(b"\n") + 1
        if self.has_crash or _FAULT.search(data, 0, end):
            for line in data[:end].split(b"\n")[:-1]:
                self._add_line(line + b"\n")
        else:
            self._text.append(data[:end])
        # A progress bar's line can be endless.
        kept = max(end, len(data) - MAX_LINE_BYTES)
        self._text.append(data[end:kept])
        self._partial = data[kept:]

    def read(self) -> bytes:
        start, text = self._text.read(0)
        if self._crash_end is None or not self.has_crash:
            return text + self._partial
        position = self._crash_end - start
        main = self._oldest if self._threads < MAX_THREADS else b""
        return b"".join((text[:position], self._crashed, main, text[position:], self._partial))

    def _add_line(self, line: bytes) -> None:
        if _FAULT.search(line):
            self._text.append(line)
            self._crash_end = self._text.end
            self._threads = 0
            self._crashed = bytearray()
            self._oldest = bytearray()
        elif TRACEBACK.encode() in line:
            self._text.append(line)
        elif self.has_crash and (header := _HEADER.match(line)):
            self._threads += 1
            self._stack = bytearray(line)
            if header[1] == b"Thread":
                self._oldest = self._stack
            else:
                self._crashed = self._stack
                self._oldest = bytearray()
        elif self.has_crash and self._threads and _FRAME.match(line):
            if len(self._stack) + len(line) <= MAX_STACK_BYTES:
                self._stack.extend(line)
        else:
            self._text.append(line)
