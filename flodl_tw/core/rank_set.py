"""A set of ranks in a form that fits in a frame, even for a process group of thousands."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from itertools import groupby
from typing import Final, NamedTuple

from flodl_tw.core.formatting import format_ranks

MAX_SPANS: Final = 48
"""A group of a regular mesh needs one."""
MAX_RANKS: Final = 1 << 20


class Span(NamedTuple):
    """``repeats`` blocks of ``width`` consecutive ranks, which start ``step`` apart."""

    first: int
    width: int
    step: int
    repeats: int = 1

    @property
    def end(self) -> int:
        return self.first + self.step * (self.repeats - 1) + self.width

    def includes(self, rank: int) -> bool:
        return self.first <= rank < self.end and (rank - self.first) % self.step < self.width

    def list_ranks(self) -> Iterator[int]:
        for start in range(self.first, self.end, self.step):
            yield from range(start, start + self.width)


class RankSet(NamedTuple):
    """The spans are in ascending order. Of a very irregular set, they hold only the lowest of the ``size`` ranks."""

    size: int
    spans: tuple[Span, ...]

    @classmethod
    def from_ranks(cls, ranks: Iterable[int]) -> RankSet:
        ordered = sorted(set(ranks))
        spans: list[Span] = []
        for block in _list_blocks(ordered):
            if spans and (longer := _extend(spans[-1], block)):
                spans[-1] = longer
            else:
                spans.append(block)
        return cls(len(ordered), tuple(span for span in spans[:MAX_SPANS] if span.end <= MAX_RANKS))

    def includes(self, rank: int) -> bool:
        """Return whether the rank is known to be a member."""
        return self == ALL_RANKS or any(span.includes(rank) for span in self.spans)

    def list_ranks(self) -> list[int]:
        return [rank for span in self.spans for rank in span.list_ranks()]

    def __str__(self) -> str:
        return "all ranks" if self == ALL_RANKS else format_ranks(self.list_ranks(), self.size)


ALL_RANKS: Final = RankSet(0, ())
"""The members of a process group that is no subgroup."""


def _list_blocks(ordered: list[int]) -> Iterator[Span]:
    """Yield a span for each run of consecutive ranks."""
    for _, pairs in groupby(enumerate(ordered), lambda pair: pair[1] - pair[0]):
        run = [rank for _, rank in pairs]
        yield Span(run[0], width=len(run), step=len(run))


def _extend(span: Span, block: Span) -> Span | None:
    """Return the span with one more block, or None if the block does not continue its pattern."""
    step = block.first - span.first if span.repeats == 1 else span.step
    is_next = block.width == span.width and block.first == span.first + step * span.repeats
    return span._replace(step=step, repeats=span.repeats + 1) if is_next else None
