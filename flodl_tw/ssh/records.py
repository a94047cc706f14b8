"""The dialogue between the launcher and a host, over the standard streams of ssh.

The host sends ``HELLO`` and receives its directory and environment. It starts Python again with them, sends ``READY``
and receives its job. Each later line on its stdin is a signal number, and end of file stops the agent. The host's
records follow a marker on stderr, which they share with shell startup files and with the ranks.
"""

from __future__ import annotations

import json
import os
from typing import Any, Final

MARKER: Final = "\0flodl-tw "
HELLO: Final = "hello"
"""Its ``version`` key must never change, so that any two versions can tell that they differ."""
READY: Final = "ready"
LOG: Final = "log"
DELAYED: Final = "delayed"
"""Before it joins, the host waits up to ``secs`` for the agent ``pid`` of an earlier launch."""
STOP_REPORT: Final = "stop-report"
"""Carries the kind and the payload of an extension frame."""
WAITING: Final = "waiting"
"""The host is waiting for processes that its ranks have left, so its silence does not mean that it is stuck."""
LOST_SAVE: Final = "lost-save"
"""Such a process is cut off while it writes, so the job must not succeed."""
OUTCOME: Final = "outcome"
DONE: Final = "done"
"""The host's last record. sshd keeps the session open if a startup file has left a process in the background."""
KEEPALIVE: Final = 0
"""The signal number that only shows that the launcher is reachable."""
JOB_ENDED: Final = -1
"""Replaces ``KEEPALIVE`` once the job has ended, because an outage may keep the controller from saying so."""
HOST_KEEPALIVE: Final = f"{MARKER}keepalive\n".encode()
"""Shows that the host is reachable. Another process than the agent sends it, so it can interrupt a long line."""
HOST_KEEPALIVE_SECS: Final = 2


def format_record(kind: str, **fields: object) -> str:
    return MARKER + json.dumps({"kind": kind, **fields})


def parse_record(data: bytes) -> dict[str, Any]:
    """Return the record that follows a marker, or an empty one if it is damaged."""
    try:
        record = json.loads(data)
    except (ValueError, RecursionError):
        return {}
    return record if isinstance(record, dict) else {}


def encode_text(text: str) -> str:
    """Spell out the bytes of an argument, path or variable, because a host's locale may have another encoding."""
    return os.fsencode(text).decode("latin-1")


def decode_text(text: str) -> str:
    return os.fsdecode(text.encode("latin-1"))


def build_python_arguments(module: str, function: str) -> tuple[str, str]:
    """Return the options that make Python call a function. Unlike ``-m``, they ignore the current directory."""
    return "-c", f"import sys; sys.path = list(filter(None, sys.path)); import {module} as m; sys.exit(m.{function}())"
