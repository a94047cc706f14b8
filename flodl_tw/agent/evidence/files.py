"""Reads the small files of /sys, any of which may be missing."""

from __future__ import annotations

import re
from pathlib import Path


def read_text(path: Path) -> str:
    try:
        return path.read_text("utf-8", "surrogateescape").strip()
    except OSError:
        return ""


def read_number(path: Path, key: str = "") -> int | None:
    """Return the number that is alone on a line, or that follows ``key``."""
    found = re.search(rf"^{key}\s*([0-9]{{1,20}})\s*$", read_text(path), re.MULTILINE)
    return int(found[1]) if found else None
