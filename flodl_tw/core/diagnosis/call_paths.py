"""Chooses the frames that show how a rank reached its line.

A call path is a rank's formatted frames outside torch and the standard library, outermost first.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Final
from zlib import crc32

from flodl_tw.core.diagnosis.failure import CALLED_FROM, INSIDE, PlaceDetail
from flodl_tw.core.frames import StackFrame, omit_infrastructure, redact_frame, select_frame, shorten_file
from flodl_tw.core.json_fields import encode_json
from flodl_tw.core.sanitize import truncate

MAX_PATH_BYTES: Final = 3200
MAX_PATH_CODE_CHARS: Final = 80

CallPath = tuple[str, ...]


def build_path(frames: Sequence[StackFrame]) -> CallPath:
    """Return the path of a stack, which starts with its innermost frame.

    A path that is too long loses source lines and then frames, starting in its middle.
    """
    relevant = omit_infrastructure(frames)
    location = select_frame(relevant)
    if location is None:
        return ()
    lines = dict(enumerate(map(_format_frame, relevant)))
    expendable = sorted(lines, key=lambda index: abs(2 * index - len(relevant)))
    expendable.remove(relevant.index(location))
    for index in expendable:
        if not _is_too_long(lines.values()):
            break
        lines[index] = strip_code(lines[index])
    while expendable and _is_too_long(lines.values()):
        del lines[expendable.pop(0)]
    return tuple(reversed(lines.values()))


def _format_frame(frame: StackFrame) -> str:
    code = truncate(redact_frame(frame).code, MAX_PATH_CODE_CHARS)
    return str(frame._replace(file=shorten_file(frame.file), code=code))


def _is_too_long(lines: Iterable[str]) -> bool:
    return len(encode_json(list(lines)).encode()) > MAX_PATH_BYTES


def strip_code(line: str) -> str:
    """Return a formatted frame without its source line, which not every host may have been able to read."""
    return line.partition(": ")[0]


def identify_path(path: CallPath) -> int:
    """Return a checksum that is the same on every host, and 0 for an empty path."""
    return crc32("\n".join(map(strip_code, path)).encode())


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
    forks = {fork for other in others if (fork := _find_fork(names, other)) is not None}
    if forks:
        candidates = _rank_frames(forks, location, len(path))
    else:
        candidates = _find_context(names, location, is_collective=is_collective)
    # Nested modules and decorators repeat their frames.
    distinct: dict[str, int] = {}
    for index in candidates:
        distinct.setdefault(names[index], index)
    chosen = sorted(list(distinct.values())[:max_frames])
    inner = [PlaceDetail(INSIDE, path[index]) for index in chosen if index > location]
    return inner + [PlaceDetail(CALLED_FROM, path[index]) for index in reversed(chosen) if index < location]


def _find_fork(names: Sequence[str], other: CallPath) -> int | None:
    """Return the index of the first frame that another path lacks."""
    for index, name in enumerate(names if other else ()):
        if index == len(other) or name != strip_code(other[index]):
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
    callers = [index for index in range(location) if files[index] != files[location]]
    return callers[-1:] if is_collective else []
