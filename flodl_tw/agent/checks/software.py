"""Identifies a Python program's script, interpreter and torch version, without importing torch."""

from __future__ import annotations

import hashlib
import os
import re
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final

from flodl_tw.agent.gpu.interpreter import find_interpreter, query_interpreter
from flodl_tw.core.python_command import PythonCommand, is_python

QUERY_SECS: Final = 5.0
MAX_SCRIPT_BYTES: Final = 16 << 20
_TORCH_VERSION: Final = re.compile(r"""^__version__\b.*?['"](.+?)['"]""", re.MULTILINE)


def describe_software(program: Sequence[str], environ: Mapping[str, str]) -> dict[str, str]:
    """Return the reply to a ``software`` request, without the values that are unknown. This function blocks."""
    python = find_interpreter(program, environ)
    if not python:
        return {}
    version, paths = query_interpreter(python, environ, QUERY_SECS)
    script = _find_script(PythonCommand.parse(program[1:]), paths) if is_python(program[0]) else program[0]
    software = {"python": version, "torch": _read_torch_version(paths), "script": _hash_file(script)}
    return {key: value for key, value in software.items() if value}


def _find_script(command: PythonCommand, paths: Sequence[str]) -> str:
    if command.module is None:
        return command.script or ""
    stem = command.module.replace(".", "/")
    files = (os.path.join(path, stem + suffix) for path in ("", *paths) for suffix in ("/__main__.py", ".py"))
    return next(filter(os.path.isfile, files), "")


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
