"""Finds the NCCL version that a program will load, without importing torch."""

from __future__ import annotations

import os
import re
import shutil
import sys
import time
from collections.abc import Mapping, Sequence
from itertools import takewhile
from typing import Final

from flodl_tw.agent.gpu.detection import Tool, installed_nccl

QUERY_SECS: Final = 10.0
_PRINT_PATH: Final = "import sys; print(); print(*sys.path, sep=':')"
_PYTHON = re.compile(r"python[0-9.]*t?")
_PATH_FLAGS = re.compile(r"-[uBO]*[EIsS][EIsSuBO]*")
"""Interpreter flags that change ``sys.path``."""


def find_program_nccl(program: Sequence[str], environ: Mapping[str, str]) -> tuple[int, int, int] | None:
    """Return the NCCL version installed in a Python program's environment, or None if it is unknown."""
    python = find_interpreter(program, environ) if program else []
    if not python or "libnccl" in environ.get("LD_PRELOAD", ""):
        return None
    if python == [sys.executable]:
        return installed_nccl(sys.path)
    query = Tool([*python, "-c", _PRINT_PATH], environ)
    output = query.read_output(time.monotonic() + QUERY_SECS)
    return installed_nccl(output.splitlines()[-1].split(":")) if output and query.error is None else None


def find_interpreter(program: Sequence[str], environ: Mapping[str, str]) -> list[str]:
    """Return the Python interpreter and its path flags, or an empty list for any other program."""
    search_path = environ.get("PATH", os.defpath)
    argv = program if is_python(program[0]) else _read_shebang(shutil.which(program[0], path=search_path) or "")
    python = shutil.which(argv[0], path=search_path) if argv and is_python(argv[0]) else None
    flags = takewhile(lambda argument: argument.startswith("-"), argv[1:])
    return [os.path.abspath(python), *filter(_PATH_FLAGS.fullmatch, flags)] if python else []


def is_python(path: str) -> bool:
    return _PYTHON.fullmatch(os.path.basename(path)) is not None


def _read_shebang(path: str) -> list[str]:
    """Return a script's interpreter and arguments, without a leading ``env``."""
    try:
        with open(path, "rb") as file:
            line = os.fsdecode(file.readline(512))
    except OSError:
        return []
    return re.sub(r"^\s*\S*/env\s+(-S\s*)?", "", line[2:]).split() if line.startswith("#!") else []
