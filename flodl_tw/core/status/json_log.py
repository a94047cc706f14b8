"""The JSON log format shared by the controller, the event log and the agent."""

from __future__ import annotations

import json
from typing import TYPE_CHECKING, Final

from flodl_tw.core.tokens import redact_known_tokens

if TYPE_CHECKING:
    from flodl_tw.core.run.events import Event

EVENT_LOGGER: Final = "flodl_tw.journal"
# ASCII escaping keeps untrusted host names safe to display in a terminal.
_encode = json.JSONEncoder(separators=(",", ":")).encode


def format_json_line(at: float, level: str, logger: str, text: str, **fields: object) -> str:
    """Format a log line with secrets redacted. ``at`` is a Unix timestamp."""
    return redact_known_tokens(
        _encode({"time": round(at, 3), "level": level, "logger": logger, "text": text, **fields})
    )


def format_event_line(event: Event) -> str:
    fields = event.as_json()
    head = {"time": fields["time"], "level": fields["level"], "logger": EVENT_LOGGER, "text": fields["text"]}
    return redact_known_tokens(_encode({**head, **fields}))
