"""Queries a flodl ``Trainer`` program for the signature of its model."""

from __future__ import annotations

import re
from typing import Final

PROBE_VARIABLE: Final = "FLODL_INTERNAL_MODEL_SIG_PROBE"
"""Makes a ``Trainer`` build its model on the CPU, print the signature and exit."""
PROBE_SECS: Final = 120
_SIGNATURE_LINE = re.compile(r"flodl-model-sig: ([0-9a-f]{64})")


class SignatureReader:
    """Finds the model signature in a flodl program's output."""

    signature: bytes | None = None

    def read_line(self, line: str) -> None:
        if match := _SIGNATURE_LINE.fullmatch(line):
            self.signature = bytes.fromhex(match[1])
