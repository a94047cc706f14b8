"""Setup of the standard file descriptors."""

from __future__ import annotations

import os
from typing import NoReturn


def open_standard_descriptors() -> None:
    """Open /dev/null on any closed standard descriptor, so that no file or socket gets its number."""
    for number in range(3):
        try:
            os.fstat(number)
        except OSError:
            os.open(os.devnull, os.O_RDWR)


def discard_output(descriptor: int) -> None:
    """Redirect to /dev/null, so that Python's final flush cannot fail and change the exit status."""
    os.dup2(os.open(os.devnull, os.O_WRONLY), descriptor)


def print_and_exit(text: str) -> NoReturn:
    """Print the help or the version, and exit. A reader that leaves early, as ``head`` does, is not an error."""
    try:
        print(text, flush=True)
    except BrokenPipeError:
        discard_output(1)
    except OSError as error:
        discard_output(1)
        raise SystemExit(f"flodl-tw: cannot write to standard output: {error.strerror}") from None
    raise SystemExit(0)


class StderrLine:
    """Tracks whether forwarded output has left the last line on stderr unfinished, as progress bars do."""

    def __init__(self) -> None:
        self._descriptors: tuple[int, ...] = ()
        self._is_unfinished = False

    def start_tracking(self) -> None:
        self._descriptors = (1, 2) if os.path.sameopenfile(1, 2) else (2,)

    def record(self, descriptor: int, data: bytes) -> None:
        if data and descriptor in self._descriptors:
            self._is_unfinished = not data.endswith(b"\n")

    def encode(self, text: str) -> bytes:
        """Return ``text`` as a line of its own."""
        start = "\n" if self._is_unfinished else ""
        self._is_unfinished = False
        return f"{start}{text}\n".encode("utf-8", "backslashreplace")


stderr_line = StderrLine()
