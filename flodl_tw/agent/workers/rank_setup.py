"""torchrun's per-rank conventions: the role, argument macros, console output and CPU affinity."""

from __future__ import annotations

import os
import socket
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from string import Template

from flodl_tw.util.output_writer import STDERR, STDOUT


@dataclass(frozen=True, slots=True)
class RankSetup:
    """The setup of one local rank. ``hidden`` and ``prefixed`` are bit masks: 1 is stdout, 2 is stderr."""

    local_rank: int
    role: str
    prefix_template: str
    hidden: int
    prefixed: int
    cpus: frozenset[int] = frozenset()

    def expand(self, argv: Sequence[str]) -> tuple[str, ...]:
        """Substitute ``${local_rank}`` in the program's arguments."""
        return (argv[0], *(Template(argument).safe_substitute(local_rank=self.local_rank) for argument in argv[1:]))

    def format_prefixes(self, rank: int) -> Mapping[int, str | None]:
        """Return the console prefix of each stream, or None if the stream is hidden."""
        prefix = Template(self.prefix_template).safe_substitute(
            role_name=self.role, local_rank=self.local_rank, rank=rank, hostname=socket.gethostname()
        )
        prefixes: dict[int, str | None] = {}
        for stream in (STDOUT, STDERR):
            if stream & self.hidden:
                prefixes[stream] = None
            else:
                prefixes[stream] = prefix if stream & self.prefixed else ""
        return prefixes

    def find_terminal_streams(self) -> list[int]:
        """Return the streams that reach a terminal unchanged."""
        return [
            stream for stream in (STDOUT, STDERR) if not stream & (self.hidden | self.prefixed) and os.isatty(stream)
        ]

    def bind(self, pid: int) -> None:
        """Set the process's CPU affinity, unless it has already exited or a sandbox forbids it."""
        if self.cpus:
            with suppress(OSError, AttributeError):
                os.sched_setaffinity(pid, self.cpus)
