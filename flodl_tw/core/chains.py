"""Shows consecutive frames of libraries on one line, as a chain of names.

A chain that is too long drops private helpers first and callbacks last. The line at which paths part and the line that
raised are shown in full. So is the innermost line of a rank that is not waiting, unless a callback needs its room.

All paths here consist of frames with shortened files, outermost first. ``GAP`` stands for omitted frames.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable, Sequence
from enum import IntEnum
from itertools import groupby, pairwise
from typing import Final, TypeVar

from flodl_tw.core.frames import DIRECTORY_MARK, GAP, StackFrame
from flodl_tw.core.sanitize import truncate

OMITTED: Final = "…"
"""The text for frames that are not shown."""
MAX_CHAIN_CHARS: Final = 140
T = TypeVar("T")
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


def _get_package(frame: StackFrame) -> str:
    """Return the installed package, if any."""
    is_installed = "/" in frame.file and not frame.file.startswith(DIRECTORY_MARK)
    return frame.file.partition("/")[0] if is_installed else ""


def _format_name(frame: StackFrame) -> str:
    if frame == GAP:
        return OMITTED
    module = frame.file.removesuffix(".py").removesuffix("/__init__").rpartition("/")[2]
    return f"{module}.{frame.function}" if frame.function else module


def merge_gaps(items: Iterable[T], gap: T) -> list[T]:
    """Replace each run of ``gap`` with a single one."""
    return [item for is_gap, run in groupby(items, lambda item: item == gap) for item in ([gap] if is_gap else run)]


def find_library_frames(path: Sequence[StackFrame]) -> set[int]:
    """Return the indexes of the gaps, and of the frames of installed packages other than the program itself."""
    entry_points = list(path[:1])
    for caller, call in pairwise(path):
        if call.function == "main" or _get_package(caller) in _COMMAND_PACKAGES:
            entry_points.append(call)
    program = {"", *map(_get_package, entry_points)} - _COMMAND_PACKAGES
    return {index for index, call in enumerate(path) if _get_package(call) not in program or call == GAP}


def divide_rows(length: int, chained: Collection[int]) -> list[range]:
    """Return the indexes of each row of a path: one frame, or consecutive ``chained`` ones."""
    rows: list[range] = []
    for index in range(length):
        is_continued = index in chained and index - 1 in chained
        rows.append(range(rows.pop().start if is_continued else index, index + 1))
    return rows


def format_row(path: Sequence[StackFrame], row: range) -> str:
    """Return a single frame in full, or else as many of the frames' names as fit."""
    if len(row) == 1:
        return OMITTED if path[row.start] == GAP else str(path[row.start])
    names: dict[int, str] = {}
    for index in row:
        name = _format_name(path[index])
        # Recursion, nested modules and decorators repeat their frames.
        names[index] = OMITTED if name in names.values() else name
    expendable = [index for index in reversed(row) if names[index] != OMITTED]
    expendable.sort(key=lambda index: _weigh_call(path, index))
    for index in expendable[:-1]:
        if len(_join(names.values())) > MAX_CHAIN_CHARS:
            names[index] = OMITTED
    return truncate(_join(names.values()), MAX_CHAIN_CHARS)


def _join(names: Iterable[str]) -> str:
    return " > ".join(merge_gaps(names, OMITTED))


def is_callback(path: Sequence[StackFrame], index: int) -> bool:
    """Return whether a frame seems to have been registered with its caller, instead of being called by name."""
    return _weigh_call(path, index) >= _Weight.INDIRECT


def _weigh_call(path: Sequence[StackFrame], index: int) -> _Weight:
    call = path[index]
    caller = path[index - 1] if index else GAP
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
