"""Reads the named tuples in a frame: stack frames, origins of exceptions and sets of ranks.

Each is a JSON array of its fields, because keys would take half of a frame. A converter receives the items, and raises
TypeError or ValueError if they are invalid. Converters are cached, because the ranks of a job send the same few rows.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import lru_cache
from typing import Any, TypeVar

from flodl_tw.core.frames import Origin, StackFrame, sanitize_entry
from flodl_tw.core.json_fields import MAX_U32, Fields
from flodl_tw.core.rank_set import MAX_RANKS, MAX_SPANS, RankSet, Span

T = TypeVar("T")


def read_row(body: Fields, key: str, convert: Callable[..., T]) -> T:
    """Return the converted array, or raise ShapeError."""
    row: Any = body.values.get(key)
    try:
        return convert(*row)
    except (TypeError, ValueError):
        raise body.make_error(key, "an array of this protocol's fields") from None


def read_rows(body: Fields, key: str, convert: Callable[..., T], max_rows: int) -> tuple[T, ...]:
    """Return the first converted arrays of a list, or raise ShapeError."""
    return read_row(body, key, lambda *rows: tuple(convert(*row) for row in rows[:max_rows]))


def to_frame(*row: object) -> StackFrame:
    """Return a frame whose text is not sanitized yet."""
    match row:
        case (str(function), str(file), int(line), str(code), bool(is_changed)) if 0 <= line <= MAX_U32:
            return StackFrame(function, file, int(line), code, is_changed)
    raise ValueError("not a stack frame")


@lru_cache(maxsize=1024)
def to_entry(max_chars: int, *row: object) -> StackFrame:
    """Return a frame for the dashboard."""
    return sanitize_entry(to_frame(*row), max_chars)


@lru_cache(maxsize=256)
def to_origin(*row: object) -> Origin:
    match row:
        case (str(kind), str(file), int(line)) if 0 <= line <= MAX_U32:
            return Origin.sanitized(kind, file, int(line))
    raise ValueError("not the origin of an exception")


def to_rank_set(size: object, rows: Any) -> RankSet:
    spans = tuple(Span(*row) for row in rows[:MAX_SPANS])
    if not isinstance(size, int) or size < 0 or not all(isinstance(number, int) for span in spans for number in span):
        raise ValueError("not a set of ranks")

    # These bounds also limit the time to list the ranks.
    end = 0
    for span in spans:
        if not (end <= span.first < span.end <= MAX_RANKS and 0 < span.width <= span.step and span.repeats > 0):
            raise ValueError("the spans are not in ascending order")
        end = span.end
    return RankSet(size, spans)
