"""Selects the agent's own messages, and formats them as text or JSON."""

from __future__ import annotations

import os
import stat
import sys
import time
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import Final, TextIO

from flodl_tw.config import shared_options as shared
from flodl_tw.config.reader import OptionReader
from flodl_tw.core.environ import is_slurm_job
from flodl_tw.core.status.json_log import format_json_line
from flodl_tw.core.tokens import redact_known_tokens

LONG_WAIT_SECS: Final = 60.0
"""Delay before a quiet console reports that it is waiting for other ranks."""


class Detail(str):
    """A line about a routine step, which a quiet console omits."""

    __slots__ = ()


class _Style:
    """The console's settings. They are global, so that they also apply to errors before an agent exists."""

    is_json = is_quiet = has_timestamps = False


@contextmanager
def job_console(environ: Mapping[str, str], default_level: str = "INFO") -> Iterator[None]:
    """Set up the console of a command that runs ranks. ``LOGLEVEL`` is torchrun's variable."""
    _Style.is_quiet = (environ.get("LOGLEVEL") or default_level).upper() not in ("INFO", "DEBUG")
    _Style.has_timestamps = _is_logging_to_file(environ)
    try:
        yield
    finally:
        _Style.is_quiet = _Style.has_timestamps = False


def _is_logging_to_file(environ: Mapping[str, str]) -> bool:
    try:
        descriptor = sys.stderr.fileno()
        # srun copies a pipe to the job's file. Other readers, such as journald and Docker, add their own timestamps.
        return stat.S_ISREG(os.fstat(descriptor).st_mode) or (is_slurm_job(environ) and not os.isatty(descriptor))
    except (AttributeError, OSError):
        return False


def is_quiet() -> bool:
    return _Style.is_quiet and not _Style.is_json


def is_hidden(line: str) -> bool:
    return isinstance(line, Detail) and is_quiet()


def set_log_format(options: OptionReader) -> None:
    _Style.is_json = options[shared.LOG_FORMAT]


def is_terminal(stream: TextIO | None, environ: Mapping[str, str]) -> bool:
    """Return whether the stream is a terminal that supports escape sequences."""
    return stream is not None and stream.isatty() and environ.get("TERM") not in (None, "", "dumb")


def can_show_progress(environ: Mapping[str, str]) -> bool:
    return not _Style.is_json and is_terminal(sys.stderr, environ)


def overwrite_line(text: str) -> str:
    """Return an escape sequence that overwrites the current terminal line with ``text``."""
    return f"\r\x1b[?7l{text}\x1b[K\x1b[?7h"


def format_log_line(text: str, level: str = "info", *, host: str = "") -> str:
    if _Style.is_json:
        return format_json_line(time.time(), level, "flodl-tw", text, **({"host": host} if host else {}))
    timestamp = time.strftime("%Y-%m-%d %H:%M:%S ") if _Style.has_timestamps else ""
    return timestamp + redact_known_tokens(f"flodl-tw: {host}: {text}" if host else f"flodl-tw: {text}")
