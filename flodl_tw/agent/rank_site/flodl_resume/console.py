"""The lines that rank 0 prints."""

from __future__ import annotations

import sys
from contextlib import suppress
from typing import Any


def announce(args: Any, text: str, *, has_progress_bar: bool = False) -> None:
    """Print a line if this is rank 0. A progress bar has left its own line unfinished."""
    if args.process_index == 0:
        printable = "".join(each if each.isprintable() else ascii(each)[1:-1] for each in text)
        start = "\n" if has_progress_bar else ""
        with suppress(OSError):
            print(f"{start}flodl-tw: {printable}", file=sys.stderr, flush=True)
