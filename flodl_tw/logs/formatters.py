"""Text and JSON log formats."""

from __future__ import annotations

import time

from twisted.logger import LogEvent, LogLevel, eventAsText, formatEventAsClassicLogText

from flodl_tw.core.status.json_log import format_event_line, format_json_line
from flodl_tw.core.tokens import redact_known_tokens


def format_text(event: LogEvent) -> str | None:
    line = formatEventAsClassicLogText(event)
    return None if line is None else redact_known_tokens(line)


def format_json(event: LogEvent) -> str | None:
    """Format a Twisted log event as one JSON line, or as one line per run event in its ``happened`` field."""
    if run_events := event.get("happened"):
        return "".join(format_event_line(run_event) + "\n" for run_event in run_events)
    text = eventAsText(event, includeTimestamp=False, includeSystem=False)
    if not text:
        return None
    level = event.get("log_level") or LogLevel.info
    at, logger = event.get("log_time") or time.time(), event.get("log_namespace") or "-"
    return format_json_line(at, level.name, logger, text) + "\n"
