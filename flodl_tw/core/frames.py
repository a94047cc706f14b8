"""Python stack frames: their one format, and the choice of the frame to show for a crash or a hang."""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import Final, NamedTuple

from flodl_tw.core.json_fields import MAX_U32
from flodl_tw.core.redaction import redact_secrets
from flodl_tw.core.sanitize import make_printable

MAX_NAME_CHARS: Final = 300
MAX_CODE_CHARS: Final = 200

_INSTALLED: Final = r"/(?:site|dist)-packages/"
_INFRASTRUCTURE: Final = "|".join(
    (
        rf"{_INSTALLED}torch/",
        r"/lib(?:64)?/python3[.0-9t]*/(?!(?:site|dist)-packages/)",
        # Generated code, the stub of a console script, and the probe.
        r"^<(?!string>)|/torchinductor_|/bin/[^/.]+$|/rank_site/flodl_",
    )
)


class StackFrame(NamedTuple):
    function: str
    file: str
    line: int
    code: str = ""
    """The source line, if it is known."""

    @classmethod
    def sanitized(cls, function: str, file: str, line: int | str, code: str = "") -> StackFrame:
        """Return a bounded, printable frame without secrets. Raise ValueError if ``line`` is not a number."""
        function, file = (make_printable(redact_secrets(text), MAX_NAME_CHARS) for text in (function, file))
        return cls(function, file, int(line) & MAX_U32, make_printable(redact_secrets(code.strip()), MAX_CODE_CHARS))

    def __str__(self) -> str:
        return f"{self.file}:{self.line} in {self.function}" + (f": {self.code}" if self.code else "")


def cut_at_quote(code: str) -> str:
    """Return a source line up to its first string literal, which could be a password that no rule recognizes."""
    return re.sub(r"""(?s)['"].*""", "…", code)


def select_frame(frames: Sequence[StackFrame]) -> StackFrame | None:
    """Return the frame that best locates a fault. ``frames`` starts with the innermost one.

    That is the innermost frame of the user's own code. If the trainer is an installed package, it is the innermost one
    outside torch and the standard library.
    """
    relevant = [frame for frame in frames if not re.search(_INFRASTRUCTURE, frame.file)]
    own = [frame for frame in relevant if not re.search(_INSTALLED, frame.file)]
    return next(iter(own or relevant or frames), None)
