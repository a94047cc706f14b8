"""Extraction and encoding of the exception that made a rank fail.

torch's ``@record`` writes it to ``TORCHELASTIC_ERROR_FILE``, and the agent forwards it in a REPORT frame.
"""

from __future__ import annotations

import re
from dataclasses import asdict, dataclass
from typing import Final

from flodl_tw.core.error_patterns import NATIVE_ERRORS, NATIVE_LINE
from flodl_tw.core.errors import WireError
from flodl_tw.core.json_fields import MAX_U32, Fields, ShapeError, decode_object, encode_json
from flodl_tw.core.redaction import redact_secrets
from flodl_tw.core.sanitize import truncate

MAX_ERROR_FILE: Final = 4 << 20  # Bytes to read; a typical traceback is a few KiB.
MAX_FIELD_CHARS: Final = {"type": 120, "message": 580, "line": 300}
"""1,000 characters in total, which fit in a frame even at four bytes each."""
NO_EXCEPTION: Final = "its last line"
"""The ``type`` of an error that is only the last line of stderr. Agents and JSON documents use this exact value."""
LAST_LINE_LABEL: Final = "stderr's last line"
CODE_INDENT: Final = "    "
_FRAME = re.compile(r'\s*File "(?P<file>[^"\n]*)", line (?P<number>[0-9]+), in (?P<name>.*)')
_TRACEBACK = "Traceback (most recent call last)"
_ANSI_ESCAPE = re.compile(r"\x1b\[[0-9;?]*[ -/]*[@-~]")
_RANK_PREFIX = re.compile(r"^\[rank[0-9]+\]: ?")  # torch adds this to each line.
_PANIC = re.compile(r"^thread .{0,200} panicked at (?P<location>.*):\n(?P<message>.*)", re.MULTILINE)
_EXCEPTION = re.compile(r"(?P<type>[A-Za-z_][\w.]*)(?:: ?(?P<message>.*))?", re.DOTALL)


@dataclass(frozen=True, slots=True)
class RankError:
    """An exception's type, message and innermost traceback line, each truncated and printable."""

    type: str
    message: str
    line: str

    @property
    def text(self) -> str:
        label = LAST_LINE_LABEL if self.type == NO_EXCEPTION else self.type
        summary = f"{label}: {self.message}" if self.message else label
        return f"{summary}, at {self.line}" if self.line else summary


def sanitize_field(name: str, text: str) -> str:
    """Collapse text to one printable line without secrets, truncated to the limit for field ``name``."""
    line = " ".join(redact_secrets(text).split())
    line = line if line.isprintable() else "".join(char if char.isprintable() else "?" for char in line)
    return truncate(line, MAX_FIELD_CHARS[name])


def _create_error(kind: str, message: str, line: str) -> RankError:
    return RankError(sanitize_field("type", kind), sanitize_field("message", message), sanitize_field("line", line))


def read_error_file(data: bytes) -> RankError | None:
    """Return the exception in a torch error file, or None if the file is malformed."""
    try:
        content = decode_object(data.decode("utf-8", "replace"), "it").get("message")
    except ShapeError:
        return None
    stack = ""
    if isinstance(content, dict):
        extra = content.get("extraInfo")
        stack = extra.get("py_callstack", "") if isinstance(extra, dict) else ""
        content = content.get("message")
    if not isinstance(content, str):
        return None
    match = _EXCEPTION.fullmatch(content.strip())
    kind, message = (match["type"], match["message"] or "") if match else ("error", content)
    location = format_innermost_frame(stack) if isinstance(stack, str) else ""
    return _create_error(kind, message, location)


def format_innermost_frame(stack: str) -> str:
    """Return ``file:line in name: code`` for a traceback's innermost frame, or an empty string."""
    lines = stack.splitlines()
    for index in range(len(lines) - 1, -1, -1):
        found = _FRAME.fullmatch(lines[index])
        if found is not None:
            # If the source is unavailable, the next line is the exception or another frame.
            code = lines[index + 1] if index + 1 < len(lines) else ""
            code = code.strip() if code.startswith(CODE_INDENT) else ""
            return f"{found['file']}:{found['number']} in {found['name']}" + (f": {code}" if code else "")
    return ""


def _find_native_error(lines: list[str]) -> RankError | None:
    """Return the error for which torch's C++ code ended the process. Stack frames and notices follow it."""
    text = "\n".join(filter(NATIVE_LINE.match, lines))
    for kind, pattern in NATIVE_ERRORS:
        if found := pattern.search(text):
            return _create_error(kind, found[1], "")
    return None


def parse_stderr_tail(stderr: bytes) -> RankError | None:
    """Return the last Python exception or a Rust panic from stderr, falling back to the last line."""
    text = _ANSI_ESCAPE.sub("", stderr.decode("utf-8", "replace"))
    lines = [_RANK_PREFIX.sub("", line, count=1) for line in re.split(r"[\r\n]+", text) if line.strip()]
    if not lines:
        return None
    starts = [index for index, line in enumerate(lines) if line.startswith(_TRACEBACK)]
    stack = lines[starts[-1] + 1 :] if starts else []
    raised = next((line for line in stack if not line.startswith(" ")), None)
    match = None if raised is None else _EXCEPTION.fullmatch(raised)
    native = _find_native_error(stack or lines)
    if native is not None and (match is None or native.message not in match[0]):
        return native
    if match is None:
        if panic := _PANIC.search(text):
            # Rust prints a note or a backtrace after the message.
            return _create_error("panic", panic["message"], panic["location"])
        return _create_error(NO_EXCEPTION, lines[-1], "")
    location = format_innermost_frame("\n".join(stack[: stack.index(match[0])]))
    return _create_error(match["type"], match["message"] or "", location)


def encode_report(rank: int, error: RankError) -> bytes:
    """Encode a rank's exception as a REPORT payload. ``rank`` is the number assigned at admission."""
    return encode_json({"rank": rank, **asdict(error)}).encode("utf-8", "replace")


def decode_report(payload: bytes) -> tuple[int, RankError]:
    """Return the rank and exception in a REPORT payload, or raise WireError."""
    try:
        fields = Fields(decode_object(payload, "it"))
        fields.check_keys(("rank", *MAX_FIELD_CHARS))
        texts = {name: sanitize_field(name, fields.get_str(name)) for name in MAX_FIELD_CHARS}
        return fields.get_int("rank", 0, MAX_U32), RankError(**texts)
    except ShapeError as error:
        raise WireError(f"invalid rank error report: {error}") from None
