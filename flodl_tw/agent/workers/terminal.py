"""Shares the agent's terminal with ranks: they read it directly, and write to it through pseudo-terminals.

A line from ``tqdm.write`` still appears between the clearing and the redrawing of its bar, except in a flood of output.
Other writes to the two streams can swap places if they are only moments apart. A program that needs their order
must use one stream, as with ``tqdm(file=sys.stdout)``. The files of ``--log-dir`` keep the escape sequences.
"""

from __future__ import annotations

import fcntl
import os
import termios
import tty
from contextlib import suppress
from typing import Any, Final

from flodl_tw.util.output_writer import STDOUT

STDIN: Final = 0
HIDE_CURSOR: Final = b"\x1b[?25l"
SHOW_CURSOR: Final = b"\x1b[?25h"
NO_PAGERS: Final = dict.fromkeys(("PAGER", "MANPAGER", "GIT_PAGER"), "cat")
"""``less`` would wait forever for keys from stderr's pseudo-terminal, which has no input."""


class OutputTerminal:
    """A pseudo-terminal that stands in for the agent's ``stream``. The constructor raises OSError if there is none."""

    def __init__(self, stream: int) -> None:
        self.is_cursor_hidden = False
        self._stream = stream
        self.reader, self.writer = os.openpty()
        with suppress(termios.error):
            # The real terminal converts LF to CRLF. Log files must not get the CR.
            modes = termios.tcgetattr(self.writer)
            modes[tty.OFLAG] &= ~termios.OPOST
            termios.tcsetattr(self.writer, termios.TCSANOW, modes)
        self.copy_size()

    def copy_size(self) -> None:
        with suppress(OSError):
            fcntl.ioctl(self.reader, termios.TIOCSWINSZ, fcntl.ioctl(self._stream, termios.TIOCGWINSZ, bytes(8)))

    def track_cursor(self, data: bytes) -> None:
        if HIDE_CURSOR in data or SHOW_CURSOR in data:
            self.is_cursor_hidden = data.rfind(HIDE_CURSOR) > data.rfind(SHOW_CURSOR)


class InputModes:
    """The saved modes of the terminal on stdin. A rank that is killed at a prompt leaves echo turned off."""

    def __init__(self) -> None:
        self._modes: list[Any] | None = None

    def save(self) -> None:
        if self._modes is None and _is_terminal_owner():
            with suppress(termios.error):
                self._modes = termios.tcgetattr(STDIN)

    def restore(self) -> None:
        if self._modes is not None and _is_terminal_owner():
            with suppress(termios.error):
                termios.tcsetattr(STDIN, termios.TCSANOW, self._modes)


def _is_terminal_owner() -> bool:
    """Return False in the background, where the shell sets the modes, and in a pipeline, where a pager may."""
    try:
        return os.isatty(STDOUT) and os.tcgetpgrp(STDIN) == os.getpgrp()
    except OSError:
        # It is not the controlling terminal, so job control does not apply.
        return True
