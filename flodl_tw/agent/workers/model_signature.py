"""Queries a flodl ``Trainer`` program for the signature of its model."""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping
from typing import Final

from flodl_tw.agent.workers.guarded_process import GuardedProcess
from flodl_tw.core.environ import PROBE_VARIABLE

PROBE_SECS: Final = 120
_SIGNATURE_LINE = re.compile(r"flodl-model-sig: ([0-9a-f]{64})")


async def query_signature(
    spawn: Callable[[Mapping[str, str], Callable[[str], None]], GuardedProcess], secs: float
) -> tuple[bytes | None, str]:
    """Return the signature, if any, and how the program ended. ``spawn`` takes extra variables and a line handler."""
    signature = None

    def read_line(line: str) -> None:
        nonlocal signature
        if match := _SIGNATURE_LINE.fullmatch(line):
            signature = bytes.fromhex(match[1])

    try:
        process = spawn({PROBE_VARIABLE: "1"}, read_line)
    except OSError as error:
        return None, f"cannot be started: {error.strerror}"
    process.terminate(secs)
    await process.ended.wait()
    return signature, process.describe_exit()
