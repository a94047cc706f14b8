"""The console of a command that runs ranks: selects flodl-tw's own messages, and formats them as text or JSON."""

from __future__ import annotations

import os
import stat
import sys
import time
from collections.abc import Callable, Hashable, Mapping, Sequence
from typing import Final, Protocol, TextIO

from flodl_tw.config import shared_options as shared
from flodl_tw.config.reader import OptionReader
from flodl_tw.core.environ import is_slurm_job
from flodl_tw.core.status.json_log import format_json_line
from flodl_tw.core.tokens import redact_known_tokens
from flodl_tw.util.stdio import discard_output, stderr_line

ROUTINE: Final = "routine"
"""The level of a line about a normal step, which needs ``LOGLEVEL=INFO``. In JSON, it is ``info``."""
REPEATED: Final = "repeated"
"""The level of a line whose facts a notice also states. It needs ``LOGLEVEL=DEBUG``. In JSON, it is ``info``."""
HEADLINE_STYLES: Final = {"error": "1;31", "warn": "1;33", "info": "1"}
"""The SGR parameters for each level: bold red, bold yellow and bold."""
LONG_WAIT_SECS: Final = 60.0
"""Delay before a quiet console reports that it is waiting for other ranks."""


class Log(Protocol):
    """``Console.show``, possibly on behalf of one host."""

    def __call__(self, line: str, level: str = "info", /) -> None: ...


class Console:
    """All of a process's own messages. ``LOGLEVEL`` is torchrun's variable."""

    def __init__(self, environ: Mapping[str, str], default_level: str = "INFO") -> None:
        self.write: Callable[[bytes], object] | None = None
        """Replaces direct writes to stderr, once the ranks' output shares it."""
        self._level = (environ.get("LOGLEVEL") or default_level).upper()
        self._has_timestamps = _is_logging_to_file(environ)
        self._is_terminal = is_terminal(sys.stderr, environ)
        self._has_color = not environ.get("NO_COLOR")
        self._is_json = False
        self._topics: set[Hashable] = set()
        self._progress = ""

    @property
    def is_quiet(self) -> bool:
        """Whether routine lines are omitted."""
        return self._level not in ("INFO", "DEBUG") and not self._is_json

    @property
    def can_show_progress(self) -> bool:
        return self._is_terminal and not self._is_json

    def read_format(self, options: OptionReader) -> None:
        self._is_json = options[shared.LOG_FORMAT]

    def show(self, text: str, level: str = "info", *, topic: Hashable = None, host: str = "") -> None:
        """Print a line, unless its level is hidden or a line on the same ``topic`` has been printed."""
        is_hidden_repeat = level == REPEATED and self._level != "DEBUG" and not self._is_json
        is_hidden_routine = level == ROUTINE and self.is_quiet
        if is_hidden_repeat or is_hidden_routine or topic in self._topics:
            return
        if topic is not None:
            self._topics.add(topic)
        self._print(self.format(text, "info" if level in (ROUTINE, REPEATED) else level, host=host))

    def show_block(self, lines: Sequence[str], level: str = "info") -> None:
        """Print lines about the whole job. On a terminal, several lines are set apart from the ranks' output."""
        if self._is_json:
            for line in lines:
                self.show(line, level)
        elif self._is_terminal and len(lines) > 1:
            self._print("".join(f"\n{self._highlight(line, level)}" for line in lines))
        elif lines:
            # One write keeps other output out of the block.
            self._print("\n".join(map(self.format, lines)))

    def show_progress(self, text: str) -> None:
        """Overwrite the terminal's progress line. An empty string clears it."""
        if text != self._progress and self.write is not None:
            self._progress = text
            self.write(overwrite_line(text).encode("utf-8", "backslashreplace"))

    def format(self, text: str, level: str = "info", *, host: str = "") -> str:
        if self._is_json:
            return format_json_line(time.time(), level, "flodl-tw", text, **({"host": host} if host else {}))
        timestamp = time.strftime("%Y-%m-%d %H:%M:%S ") if self._has_timestamps else ""
        return timestamp + format_plain_line(f"{host}: {text}" if host else text)

    def _highlight(self, line: str, level: str) -> str:
        """Return a headline in the level's color, or an indented line without the prefix."""
        if line.startswith(" "):
            return redact_known_tokens(line)
        text = self.format(line)
        return f"\x1b[0;{HEADLINE_STYLES[level]}m{text}\x1b[0m" if self._has_color else text

    def _print(self, line: str) -> None:
        if self.write is None:
            print_to_stderr(line)
            return
        start = overwrite_line("") if self._progress else ""
        self._progress = ""
        self.write(stderr_line.encode(start + line))


def format_plain_line(text: str) -> str:
    return redact_known_tokens(f"flodl-tw: {text}")


def print_to_stderr(line: str) -> None:
    """Print a line, ignoring write errors."""
    try:
        print(line, file=sys.stderr, flush=True)
    except OSError:
        discard_output(2)


def _is_logging_to_file(environ: Mapping[str, str]) -> bool:
    try:
        descriptor = sys.stderr.fileno()
        # srun copies a pipe to the job's file. Other readers, such as journald and Docker, add their own timestamps.
        return stat.S_ISREG(os.fstat(descriptor).st_mode) or (is_slurm_job(environ) and not os.isatty(descriptor))
    except (AttributeError, OSError):
        return False


def is_terminal(stream: TextIO | None, environ: Mapping[str, str]) -> bool:
    """Return whether the stream is a terminal that supports escape sequences."""
    return stream is not None and stream.isatty() and environ.get("TERM") not in (None, "", "dumb")


def overwrite_line(text: str) -> str:
    """Return an escape sequence that overwrites the current terminal line with ``text``."""
    return f"\r\x1b[?7l{text}\x1b[K\x1b[?7h"
