"""``ID.restarts``, which has one line of JSON per restart, of a size that does not depend on the world's."""

from __future__ import annotations

import json
import os
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Final

from flodl_tw.core.diagnosis.failure import RunFailure
from flodl_tw.core.diagnosis.root_cause import find_culprit
from flodl_tw.core.json_fields import decode_object
from flodl_tw.core.redaction import redact_secrets
from flodl_tw.core.run.state import RoundResult
from flodl_tw.core.sanitize import make_printable
from flodl_tw.util.files import read_text, write_atomically

MAX_REASON_CHARS: Final = 400
MAX_LINE_BYTES: Final = 16 << 10
MAX_RESTART_BYTES: Final = 8 << 20
"""Beyond this size, the file loses its older half."""


def describe_restart(ended: RoundResult, at: float) -> dict[str, object]:
    """Return the entry for a round that ended at the Unix time ``at``."""
    failure = ended.reason if isinstance(ended.reason, RunFailure) else None
    host = find_culprit(failure) if failure else None
    return {
        "round": ended.round,
        "time": round(at, 3),
        "cause": ended.cause.value,
        "kind": failure and failure.kind.value,
        "host": host,
        "rank": failure.rank if failure and host else None,
        "reason": make_printable(redact_secrets(str(ended.reason)), MAX_REASON_CHARS),
    }


def write_restart(path: Path, entry: Mapping[str, object]) -> None:
    """Append an entry, or raise OSError. If the last line is about the same round, replace all but its time."""
    with open(path, "a+b", opener=lambda name, flags: os.open(name, flags, 0o600)) as file:
        size = file.tell()
        file.seek(max(0, size - 2 * MAX_LINE_BYTES))
        lines = file.read().splitlines(keepends=True)

        if lines and lines[-1].endswith(b"}"):
            # The last entry lacks only its newline.
            size += file.write(b"\n")
            lines[-1] += b"\n"
        elif lines and not lines[-1].endswith(b"\n"):
            # A full disk left a partial line, at which a JSON parser would stop.
            size -= len(lines.pop())

        # There may be no last line, or a damaged one.
        with suppress(LookupError, ValueError):
            last = decode_object(lines[-1], "the line")
            if last["round"] == entry["round"]:
                entry = {**entry, "time": last["time"]}
                size -= len(lines[-1])

        if size < file.tell():
            file.truncate(size)
        size += file.write(json.dumps(entry, separators=(",", ":")).encode() + b"\n")

    if size > MAX_RESTART_BYTES:
        newer_half = read_text(path)[-MAX_RESTART_BYTES // 2 :]
        _, _, whole_lines = newer_half.partition("\n")
        write_atomically(path, whole_lines, 0o600)
