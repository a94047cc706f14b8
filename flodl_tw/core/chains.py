"""Shows consecutive frames of libraries on one line, as a chain of names.

A chain that is too long drops private helpers first and callbacks last. The line at which paths part and the line that
raised are shown in full. So is the innermost line of a rank that is not waiting, unless a callback needs its room.

All paths here consist of formatted frames with shortened files, outermost first.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable, Sequence
from enum import IntEnum
from itertools import pairwise
from typing import Final, NamedTuple

from flodl_tw.core.sanitize import truncate

OMITTED: Final = "…"
"""Stands for frames that are not shown."""
MAX_CHAIN_CHARS: Final = 140
_COMMAND_PACKAGES: Final = frozenset({"absl", "click", "fire", "hydra", "jsonargparse", "typer", "tyro"})
"""These parse a command line, and then call the program."""
_CALLBACK: Final = re.compile("callback|hook|handler|listener")


class _Weight(IntEnum):
    """The priority of a name in a shortened chain. Callbacks rank highest, because no source line names them."""

    PRIVATE = 0
    SAME_FILE = 1
    OTHER_FILE = 2
    INDIRECT = 3
    CALLBACK = 4


class _Call(NamedTuple):
    file: str
    function: str
    code: str

    @classmethod
    def parse(cls, frame: str) -> _Call:
        position, _, code = frame.partition(": ")
        return cls(position.partition(":")[0], position.partition(" in ")[2], code)

    @property
    def package(self) -> str:
        """The installed package, if any. No other file keeps its directory."""
        return self.file.partition("/")[0] if "/" in self.file else ""

    @property
    def name(self) -> str:
        module = self.file.removesuffix(".py").removesuffix("/__init__").rpartition("/")[2]
        return f"{module}.{self.function}" if self.function else module


def strip_code(line: str) -> str:
    """Return a formatted frame without its source line, which not every host may have been able to read."""
    return line.partition(": ")[0]


def merge_gaps(lines: Iterable[str]) -> list[str]:
    return [line for previous, line in pairwise(["", *lines]) if not previous == line == OMITTED]


def find_library_frames(path: Sequence[str]) -> set[int]:
    """Return the indexes of the gaps, and of the frames of installed packages other than the program itself."""
    calls = list(map(_Call.parse, path))
    entry_points = calls[:1]
    for caller, call in pairwise(calls):
        if call.function == "main" or caller.package in _COMMAND_PACKAGES:
            entry_points.append(call)
    program = {"", *(call.package for call in entry_points)} - _COMMAND_PACKAGES
    return {index for index, call in enumerate(calls) if call.package not in program or call.file == OMITTED}


def divide_rows(length: int, chained: Collection[int]) -> list[range]:
    """Return the indexes of each row of a path: one frame, or consecutive ``chained`` ones."""
    rows: list[range] = []
    for index in range(length):
        is_continued = index in chained and index - 1 in chained
        rows.append(range(rows.pop().start if is_continued else index, index + 1))
    return rows


def format_row(path: Sequence[str], row: range) -> str:
    """Return a single frame in full, or else as many of the frames' names as fit."""
    if len(row) == 1:
        return path[row.start]
    names: dict[int, str] = {}
    for index in row:
        call = _Call.parse(path[index])
        # Recursion, nested modules and decorators repeat their frames.
        names[index] = OMITTED if call.name in names.values() else call.name
    expendable = [index for index in reversed(row) if names[index] != OMITTED]
    expendable.sort(key=lambda index: _weigh_call(path, index))
    for index in expendable[:-1]:
        if len(_join(names.values())) > MAX_CHAIN_CHARS:
            names[index] = OMITTED
    return truncate(_join(names.values()), MAX_CHAIN_CHARS)


def _join(names: Iterable[str]) -> str:
    return " > ".join(merge_gaps(names))


def is_callback(path: Sequence[str], index: int) -> bool:
    """Return whether a frame seems to have been registered with its caller, instead of being called by name."""
    return _weigh_call(path, index) >= _Weight.INDIRECT


def _weigh_call(path: Sequence[str], index: int) -> _Weight:
    call = _Call.parse(path[index])
    caller = _Call.parse(path[index - 1] if index else "")
    is_private = call.function.startswith(("_", "<", "wrap")) and call.function != "__call__"
    if call.file == caller.file:
        return _Weight.PRIVATE if is_private else _Weight.SAME_FILE
    is_indirect = bool(caller.code) and call.function not in caller.code
    clues = (call.file, caller.function, caller.code if is_indirect else "")
    if any(map(_CALLBACK.search, clues)):
        return _Weight.CALLBACK
    if is_private:
        return _Weight.PRIVATE
    return _Weight.INDIRECT if is_indirect else _Weight.OTHER_FILE
