"""The lines that rank 0 prints."""

import sys
from contextlib import suppress
from typing import Any


def announce(args: Any, text: str, start: str = "") -> None:
    """Print a line if this is rank 0."""
    if args.process_index == 0:
        printable = "".join(each if each.isprintable() else ascii(each)[1:-1] for each in text)
        with suppress(OSError):
            print(f"{start}flodl-tw: {printable}", file=sys.stderr, flush=True)


def interject(args: Any, text: str) -> None:
    """Print a line once training has begun. A progress bar has then left its own line unfinished."""
    announce(args, text, "" if args.disable_tqdm else "\n")
