"""Chooses the tails that a job keeps on disk, from the output that the controller already has."""

from __future__ import annotations

from functools import lru_cache

from flodl_tw.core.output_tail import index_lines
from flodl_tw.core.status.output_archive import OutputArchive, RoundOutput
from flodl_tw.core.status.report import Report
from flodl_tw.core.status.stored_output import StoredTail

_index_lines = lru_cache(maxsize=12)(index_lines)
"""Every save of the report selects the tails again, but they rarely change."""


def select_tails(archive: OutputArchive, report: Report) -> tuple[StoredTail, ...]:
    """Return the tails of rank 0 and the blamed rank, for each kept round that has ended."""
    ended = {entry.round: entry for entry in report.rounds if entry.end is not None}
    rounds = [output for output in archive.rounds if output.run_id == report.run_id and output.number in ended]
    ranks = {0, *(ended[output.number].shown_rank for output in rounds)}

    tails = []
    for output in rounds:
        for rank in sorted(ranks):
            if tail := _build_tail(output, rank, has_failed=ended[output.number].has_failed):
                tails.append(tail)
    return tuple(tails)


def _build_tail(output: RoundOutput, rank: int, *, has_failed: bool) -> StoredTail | None:
    """Return a rank's redacted lines in one round, or None if the controller has no output of it."""
    tail = output.merge_tails(rank)
    member = output.find_member(rank)
    if member is None or not tail.end:
        return None

    start, data = tail.read_lines(0)
    lines = _index_lines(data, f"[{member.host}:r{rank}] ")
    ends = tuple(start + end for end in lines)
    return StoredTail(output.number, rank, member.host, has_failed, start, ends, tuple(lines.values()))
