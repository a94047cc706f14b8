"""Formats the agent's own messages as text or JSON."""

from __future__ import annotations

import sys
import time
from collections.abc import Mapping
from typing import TextIO

from flodl_tw.config import shared_options as shared
from flodl_tw.config.reader import OptionReader
from flodl_tw.core.status.json_log import format_json_line
from flodl_tw.core.tokens import redact_known_tokens

_json = [False]
"""Whether to log JSON. It is global, so that it also applies to errors before an agent exists."""


def set_log_format(options: OptionReader) -> None:
    _json[0] = options[shared.LOG_FORMAT]


def is_terminal(stream: TextIO | None, environ: Mapping[str, str]) -> bool:
    """Return whether the stream is a terminal that supports escape sequences."""
    return stream is not None and stream.isatty() and environ.get("TERM") not in (None, "", "dumb")


def can_show_progress(environ: Mapping[str, str]) -> bool:
    return not _json[0] and is_terminal(sys.stderr, environ)


def overwrite_line(text: str) -> str:
    """Return an escape sequence that overwrites the current terminal line with ``text``."""
    return f"\r\x1b[?7l{text}\x1b[K\x1b[?7h"


def format_log_line(text: str, level: str = "info", *, host: str = "") -> str:
    if _json[0]:
        return format_json_line(time.time(), level, "flodl-tw", text, **({"host": host} if host else {}))
    return redact_known_tokens(f"flodl-tw: {host}: {text}" if host else f"flodl-tw: {text}")
