"""Chooses the frames that show how a rank reached its line.

A call path is a rank's formatted frames outside torch and the standard library, outermost first.
``OMITTED`` stands for the frames that a long path has lost.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from itertools import pairwise
from typing import Final
from zlib import crc32

from flodl_tw.core.diagnosis.failure import CALLED_FROM, INSIDE, PlaceDetail
from flodl_tw.core.error_path import OMITTED
from flodl_tw.core.frames import (
    GAP,
    StackFrame,
    is_installed,
    omit_infrastructure,
    redact_frame,
    select_frame,
    shorten_file,
)
from flodl_tw.core.json_fields import encode_json
from flodl_tw.core.sanitize import truncate

MAX_PATH_BYTES: Final = 3200
MAX_PATH_CODE_CHARS: Final = 80

CallPath = tuple[str, ...]


def build_path(frames: Sequence[StackFrame]) -> CallPath:
    """Return the path of a stack, which starts with its innermost frame.

    A path that is too long loses source lines and then frames: those of installed packages first, from the middle.
    """
    location = select_frame(omit_infrastructure(frames))
    if location is None:
        return ()
    relevant = [frame for frame in frames if frame == GAP or omit_infrastructure([frame])]
    lines = dict(enumerate(map(_format_frame, relevant)))
    expendable = sorted(lines, key=lambda index: (not is_installed(relevant[index]), abs(2 * index - len(relevant))))
    expendable.remove(relevant.index(location))
    for index in expendable:
        if not _is_too_long(lines.values()):
            break
        lines[index] = strip_code(lines[index])
    while expendable and _is_too_long(lines.values()):
        lines[expendable.pop(0)] = OMITTED
    return tuple(_merge_gaps(reversed(lines.values())))


def _merge_gaps(lines: Iterable[str]) -> list[str]:
    return [line for previous, line in pairwise(["", *lines]) if not previous == line == OMITTED]


def _format_frame(frame: StackFrame) -> str:
    if frame == GAP:
        return OMITTED
    code = truncate(redact_frame(frame).code, MAX_PATH_CODE_CHARS)
    return str(frame._replace(file=shorten_file(frame.file), code=code))


def _is_too_long(lines: Iterable[str]) -> bool:
    return len(encode_json(_merge_gaps(lines)).encode()) > MAX_PATH_BYTES


def strip_code(line: str) -> str:
    """Return a formatted frame without its source line, which not every host may have been able to read."""
    return line.partition(": ")[0]


def identify_path(path: CallPath) -> int:
    """Return a checksum of a path, or 0 if it is empty.

    Source lines tell files of the same name apart. Directories cannot, because they can differ between hosts.
    """
    return crc32("\n".join(path).encode())


def describe_path(
    path: CallPath, frame: str, others: Iterable[CallPath], max_frames: int, *, is_collective: bool = False
) -> list[PlaceDetail]:
    """Return the frames that tell ``path`` from the ``others``, apart from its location, ``frame``.

    ``is_collective`` means that the location calls torch.distributed directly, as a general helper would.
    """
    names = list(map(strip_code, path))
    matches = [index for index, name in enumerate(names) if f"/{name}".endswith(f"/{strip_code(frame)}")]
    if not matches:
        return []
    location = matches[-1]
    forks = {fork for other in others if (fork := _find_fork(path, other)) is not None}
    if forks:
        candidates = _rank_frames(forks, location, len(path))
    else:
        candidates = _find_context(names, location, is_collective=is_collective)
    # Recursion, nested modules and decorators repeat their frames.
    distinct: dict[str, int] = {}
    for index in candidates:
        if names[index] not in (OMITTED, names[location]):
            distinct.setdefault(names[index], index)
    chosen = sorted(list(distinct.values())[:max_frames])
    callees = [index for index in chosen if index > location]
    callers = [index for index in reversed(chosen) if index < location]
    return _label_frames(INSIDE, path, location, callees) + _label_frames(CALLED_FROM, path, location, callers)


def _label_frames(label: str, path: CallPath, location: int, indexes: Sequence[int]) -> list[PlaceDetail]:
    """Return the frames that lead away from the location. A gap is marked in the label, which saves a line."""
    details = []
    for previous, index in pairwise([location, *indexes]):
        start, end = sorted((previous, index))
        has_gap = len(set(map(strip_code, path[start : end + 1]))) > 2
        details.append(PlaceDetail(f"{label} {OMITTED}" if has_gap else label, path[index]))
    return details


def _find_fork(path: CallPath, other: CallPath) -> int | None:
    """Return the index of the first frame that another path lacks."""
    names = list(map(strip_code, path))
    other_names = list(map(strip_code, other))
    if names == other_names:
        return _find_different_code(path, other)
    for index, name in enumerate(names if other else ()):
        if index == len(other):
            return index
        if name == other_names[index]:
            continue
        if OMITTED not in (name, other_names[index]):
            return index
        # Long paths lose different numbers of frames, so the start of a gap is not a fork.
        start = names.index(OMITTED, index) + 1 if OMITTED in names[index:] else index
        return next((later for later in range(start, len(names)) if names[later] not in other_names), None)
    return None


def _find_different_code(path: CallPath, other: CallPath) -> int | None:
    """Return the index of the first frame for which the paths quote different source lines."""
    for index, (line, other_line) in enumerate(zip(path, other, strict=True)):
        if not line.startswith(other_line) and not other_line.startswith(line):
            return index
    return None


def _rank_frames(forks: set[int], location: int, length: int) -> list[int]:
    """Return the indexes of the frames worth showing, best first. No other path shares the innermost fork."""
    indexes = sorted(forks, reverse=True)
    if max(forks) > location:
        indexes += [length - 1, *range(max(forks), length)]
    indexes += range(location, min(forks), -1)
    return [index for index in dict.fromkeys(indexes) if index != location]


def _find_context(names: Sequence[str], location: int, *, is_collective: bool) -> list[int]:
    """Return at most one frame for a path that all ranks share: one in an installed package, or a helper's caller."""
    if location < len(names) - 1:
        return [len(names) - 1]
    files = [name.partition(":")[0] for name in names]
    callers = [index for index in range(location) if files[index] not in (OMITTED, files[location])]
    return callers[-1:] if is_collective else []
