"""Counts the commands of a run's members, so that comparing a launcher with all of them takes constant time."""

from __future__ import annotations

from collections import Counter
from typing import Final

from flodl_tw.core.wire.negotiation import JoinOptions

MIN_COMPARED: Final = 2
"""A single member does not show whether each host of its job has arguments of its own."""


class MemberCommands:
    """The number of members for each command digest and each Slurm step. Only hosts with a digest are counted."""

    def __init__(self) -> None:
        self._digests: Counter[str] = Counter()
        self._steps: Counter[str] = Counter()

    def add(self, options: JoinOptions) -> None:
        self._digests[options.command_digest] += 1
        self._steps[options.slurm_step] += 1

    def remove(self, options: JoinOptions) -> None:
        _decrement(self._digests, options.command_digest)
        _decrement(self._steps, options.slurm_step)

    def is_step_mate(self, options: JoinOptions) -> bool:
        """Return whether one ``srun`` started both this host and a member."""
        return bool(options.slurm_step) and options.slurm_step in self._steps

    def is_outlier(self, options: JoinOptions, member_count: int) -> bool:
        """Return whether all members have one command, and this host has another."""
        is_uniform = len(self._digests) == 1 and self._digests.total() == member_count
        return is_uniform and member_count >= MIN_COMPARED and options.command_digest not in self._digests


def _decrement(counts: Counter[str], key: str) -> None:
    counts[key] -= 1
    if not counts[key]:
        del counts[key]
