"""Identifies a Python program's script, interpreter and torch version, without importing torch."""

from __future__ import annotations

import hashlib
import os
import re
import sys
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final

from flodl_tw.agent.gpu.detection import Tool
from flodl_tw.agent.gpu.nccl import find_interpreter, is_python

QUERY_SECS: Final = 5.0
MAX_SCRIPT_BYTES: Final = 16 << 20
_QUERY: Final = "import sys; print(); print(sys.version.split()[0], *sys.path, sep=':')"
_TORCH_VERSION: Final = re.compile(r"""^__version__\b.*?['"](.+?)['"]""", re.MULTILINE)


def describe_software(program: Sequence[str], environ: Mapping[str, str]) -> dict[str, str]:
    """Return the reply to a ``software`` request, without the values that are unknown. This function blocks."""
    python = find_interpreter(program, environ)
    if not python:
        return {}
    version, *paths = _query_interpreter(python, environ)
    script = _find_script(program[1:], paths) if is_python(program[0]) else program[0]
    software = {"python": version, "torch": _read_torch_version(paths), "script": _hash_file(script)}
    return {key: value for key, value in software.items() if value}


def _query_interpreter(python: list[str], environ: Mapping[str, str]) -> list[str]:
    """Return the interpreter's version, followed by its module search path."""
    if python == [sys.executable]:
        return [sys.version.split()[0], *sys.path]
    query = Tool([*python, "-c", _QUERY], environ)
    output = query.read_output(time.monotonic() + QUERY_SECS)
    return output.splitlines()[-1].split(":") if output and query.error is None else [""]


def _find_script(arguments: Sequence[str], paths: Sequence[str]) -> str:
    remaining = iter(arguments)
    for argument in remaining:
        if not argument.startswith("-"):
            return argument
        if argument in ("-W", "-X"):
            next(remaining, None)
        elif found := re.match(r"-[^-WXcm]*([cm])(.*)", argument):
            if found[1] == "c":
                break
            stem = (found[2] or next(remaining, "")).replace(".", "/")
            files = (os.path.join(path, stem + suffix) for path in ("", *paths) for suffix in ("/__main__.py", ".py"))
            return next(filter(os.path.isfile, files), "")
    return ""


def _hash_file(path: str) -> str:
    # Reading a pipe would take the script away from the ranks.
    if os.path.isfile(path):
        with suppress(OSError), open(path, "rb") as file:
            return f"sha256 {hashlib.sha256(file.read(MAX_SCRIPT_BYTES)).hexdigest()[:8]}"
    return ""


def _read_torch_version(paths: Sequence[str]) -> str:
    for path in paths:
        with suppress(OSError):
            found = _TORCH_VERSION.search(Path(path, "torch", "version.py").read_text(errors="replace"))
            return found[1] if found else ""
    return ""
