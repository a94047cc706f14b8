"""Lists the TCP sockets of one process, so that those of other tests and programs are not counted."""

from __future__ import annotations

import contextlib
import os
from pathlib import Path

CLOSE_WAIT = "08"
LISTEN = "0A"


def find_sockets(pid: int, state: str) -> set[str]:
    """Return the local addresses of a process's TCP sockets in this state, as /proc shows them."""
    files = set()
    for path in Path(f"/proc/{pid}/fd").iterdir():
        with contextlib.suppress(FileNotFoundError):
            files.add(os.readlink(path))
    # A kernel without IPv6 has no tcp6.
    tables = filter(Path.exists, (Path(f"/proc/{pid}/net/{name}") for name in ("tcp", "tcp6")))
    rows = [line.split() for table in tables for line in table.read_text().splitlines()[1:]]
    return {row[1] for row in rows if row[3] == state and f"socket:[{row[9]}]" in files}
