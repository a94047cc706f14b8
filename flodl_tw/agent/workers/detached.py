"""Finds the ranks' descendants that have started Unix sessions of their own. They are awaited, but never signaled.

Once its parent has exited, such a process is recognized by what it has inherited. The agent does not adopt it as a
child subreaper, because a service that exits when its parent becomes PID 1 would then run forever.
"""

from __future__ import annotations

import os
from collections.abc import Collection, Mapping
from contextlib import suppress
from typing import Final

from twisted.internet import process

from flodl_tw.agent.workers.guardian import get_boot_ticks
from flodl_tw.agent.workers.process_usage import MAX_IO_READ_SECS
from flodl_tw.core.wire.assignment import CLUSTER_VARIABLE
from flodl_tw.util import proc
from flodl_tw.util.threads import BoundedCaller

MARKERS: Final = ("TORCHELASTIC_ERROR_FILE", CLUSTER_VARIABLE)
"""Environment variables whose values no other job has."""


class DetachedFinder:
    """Create it before the round's first process starts."""

    def __init__(self) -> None:
        self._since_ticks = get_boot_ticks()
        self._variables: set[tuple[str, str]] = set()
        self._pipes: set[str] = set()
        self._sessions: set[int] = set()
        """The sessions that were found last time. All of their processes count."""
        self._caller = BoundedCaller("detached", MAX_IO_READ_SECS, requires_thread=True)

    def add_rank(self, environ: Mapping[str, str], readers: Collection[int]) -> None:
        """Record a rank's environment, and the agent's descriptors for its output."""
        self._variables |= {(name, environ[name]) for name in MARKERS if name in environ}
        for reader in readers:
            with suppress(OSError):
                if (name := proc.read_link("self", f"fd/{reader}")).startswith("pipe:"):
                    self._pipes.add(name)

    def find(self, rank_sessions: Collection[int]) -> list[int]:
        """Return the PIDs of the descendants that are outside ``rank_sessions``."""
        # The agent's other children, such as its guardian, lead sessions too.
        excluded = {os.getsid(0), *rank_sessions, *process.reapProcessHandlers}
        candidates = [stat for stat in self._list_recent() if stat.session not in excluded]
        self._sessions &= {stat.session for stat in candidates}

        if unknown := [stat for stat in candidates if stat.session not in self._sessions]:
            found: set[int] = set()
            # Reading an environment blocks while its process holds its memory lock, as on a dead mount.
            with suppress(TimeoutError):
                self._caller.call(lambda: found.update(stat.session for stat in unknown if self._is_descendant(stat)))
            self._sessions |= found
        return [stat.pid for stat in candidates if stat.session in self._sessions]

    def _list_recent(self) -> list[proc.Stat]:
        stats = []
        with suppress(OSError):
            for pid in proc.list_pids():
                with suppress(OSError):
                    stats.append(proc.read_stat(pid))
        return [stat for stat in stats if stat.start_ticks >= self._since_ticks and stat.state not in ("Z", "X")]

    def _is_descendant(self, stat: proc.Stat) -> bool:
        # As a container's PID 1, the agent inherits every orphan.
        if stat.parent == os.getpid() == 1:
            return True
        with suppress(OSError):
            has_marker = not self._variables.isdisjoint(proc.read_environ(stat.pid).items())
            return has_marker or any(proc.read_link(stat.pid, f"fd/{number}") in self._pipes for number in (1, 2))
        return False
