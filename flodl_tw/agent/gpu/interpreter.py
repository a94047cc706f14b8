"""Finds the Python interpreter of a program, with its version and module search path."""

from __future__ import annotations

import os
import re
import shutil
import sys
import time
from collections.abc import Mapping, Sequence
from typing import Final

from flodl_tw.agent.gpu.detection import Tool
from flodl_tw.core.python_command import PythonCommand, is_python

_QUERY: Final = "import sys; print(); print(sys.version.split()[0], *sys.path, sep=':')"
_PATH_OPTIONS: Final = ("-E", "-I", "-s", "-S")
"""Interpreter options that change ``sys.path``."""


def find_interpreter(program: Sequence[str], environ: Mapping[str, str]) -> list[str]:
    """Return the Python interpreter and its path options, or an empty list for any other program."""
    search_path = environ.get("PATH", os.defpath)
    if is_python(program[0]):
        argv = program
    else:
        script = shutil.which(program[0], path=search_path) or ""
        argv = _read_shebang(script)

    python = shutil.which(argv[0], path=search_path) if argv and is_python(argv[0]) else None
    options = [option for option in PythonCommand.parse(argv[1:]).options if option in _PATH_OPTIONS]
    return [os.path.abspath(python), *options] if python else []


def query_interpreter(python: list[str], environ: Mapping[str, str], timeout: float) -> tuple[str, list[str]]:
    """Return an interpreter's version and module search path, both empty if it fails. This function blocks."""
    if python == [sys.executable]:
        return sys.version.split()[0], list(sys.path)

    query = Tool([*python, "-c", _QUERY], environ)
    output = query.read_output(time.monotonic() + timeout)
    if not output or query.error is not None:
        return "", []
    version, *paths = output.splitlines()[-1].split(":")
    return version, paths


def _read_shebang(path: str) -> list[str]:
    """Return a script's interpreter and arguments, without a leading ``env``."""
    try:
        with open(path, "rb") as file:
            line = os.fsdecode(file.readline(512))
    except OSError:
        return []

    if not line.startswith("#!"):
        return []
    return re.sub(r"^\s*\S*/env\s+(-S\s*)?", "", line.removeprefix("#!")).split()
