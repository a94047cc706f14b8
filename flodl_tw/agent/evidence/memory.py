"""Reads the memory limit, and counts the processes that the kernel's OOM killer has ended."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final, NamedTuple

from flodl_tw.agent.evidence.files import read_number
from flodl_tw.agent.evidence.job import LocalJob
from flodl_tw.core.wire.host_changes import LIMIT_NOT_REACHED, PARENT_LIMIT, Change, ChangeKind
from flodl_tw.util import proc


class _CgroupFiles(NamedTuple):
    events: str
    peak: str
    limit: str


# These are the files of Linux's memory controller. Only those of cgroup v1 have been checked against a kernel.
V1_FILES: Final = _CgroupFiles("memory.oom_control", "memory.max_usage_in_bytes", "memory.limit_in_bytes")
V2_FILES: Final = _CgroupFiles("memory.events", "memory.peak", "memory.max")
UNLIMITED: Final = 1 << 62
"""cgroup v1 shows a larger number if there is no limit."""


class MemoryState(NamedTuple):
    kills: int | None
    peak_bytes: int = 0
    limit_bytes: int = 0
    is_shared: bool = True
    """Whether the counter covers more than the agent's cgroup, which includes its ranks."""
    limit_hits: tuple[int | None, ...] = ()
    """The number of times that each cgroup reached its limit, or None if unknown, from the agent's up to the root."""
    is_parent_limit: bool = False
    """Whether the tightest limit is an ancestor's."""


@dataclass(frozen=True, slots=True)
class Memory:
    root: Path = Path("/")

    def read(self, job: LocalJob) -> MemoryState:
        """Read the nearest cgroup that counts OOM kills, or else the machine's counter."""
        groups, files = self._list_cgroups()
        for group in groups:
            kills = read_number(group / files.events, "oom_kill ")
            if kills is not None:
                return _read_cgroup_state(groups, files, group, kills)
        with suppress(OSError):
            return MemoryState(proc.read_vmstat(str(self.root / "proc")).get("oom_kill"))
        return MemoryState(None)

    def find_changes(self, before: MemoryState | None, job: LocalJob) -> Iterator[Change]:
        now = self.read(job)
        if kills := count_kills(before, now):
            yield Change(
                ChangeKind.OOM_KILL, _describe_limit(before, now), kills, now.peak_bytes, now.limit_bytes, now.is_shared
            )

    def read_capacity(self) -> int:
        """Return the machine's memory in bytes, or the tightest limit of this process's cgroups if that is lower."""
        groups, files = self._list_cgroups()
        limits = [read_number(group / files.limit) or UNLIMITED for group in groups]
        return min([os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE"), *limits])

    def _list_cgroups(self) -> tuple[list[Path], _CgroupFiles]:
        """Return the agent's cgroup followed by its ancestors, and the names of their files."""
        paths: dict[str, str] = {}
        with suppress(OSError):
            paths = proc.read_cgroups(str(self.root / "proc"))

        # The row of cgroup v2 names no controller.
        controller = "memory" if "memory" in paths else ""
        own = Path(paths.get(controller, ""))
        groups = [self.root / "sys/fs/cgroup" / controller / path for path in (own, *own.parents)]
        # A container without a cgroup namespace has its own cgroup at the mount point.
        return [group for group in groups if group.is_dir()], V1_FILES if controller else V2_FILES


def _read_cgroup_state(groups: list[Path], files: _CgroupFiles, counting_group: Path, kills: int) -> MemoryState:
    """Add the peak and the limits to the kills of ``counting_group``. ``groups`` go from the agent's up to the root."""
    own = groups[0]
    root = groups[-1]
    is_shared = counting_group != own

    # A scheduler may set the limit on an ancestor.
    limits = {group: read_number(group / files.limit) or UNLIMITED for group in groups}
    tightest = min(limits, key=limits.__getitem__)
    if limits[tightest] >= UNLIMITED:
        return MemoryState(kills, peak_bytes=read_number(counting_group / files.peak) or 0, is_shared=is_shared)

    hits = [_count_limit_hits(group) if limits[group] < UNLIMITED else 0 for group in groups]
    if limits[root] < UNLIMITED:
        # The real root has no limit. A container cannot see its pod, which reaches the same limit first.
        hits.append(None)

    peak_bytes = read_number(tightest / files.peak)
    if not peak_bytes:
        # Before Linux 5.19, cgroup v2 has no peak.
        peak_bytes = limits[tightest] if any(hits) else 0
    return MemoryState(kills, peak_bytes, limits[tightest], is_shared, tuple(hits), is_parent_limit=tightest != own)


def _count_limit_hits(group: Path) -> int | None:
    """Return the allocations that the limit made fail. cgroup v1 also counts those that succeeded after a reclaim."""
    v1_hits = read_number(group / "memory.failcnt")
    v1_swap_hits = read_number(group / "memory.memsw.failcnt")
    if v1_hits is None:
        return read_number(group / "memory.events", "oom ")
    return v1_hits + (v1_swap_hits or 0)


def _describe_limit(before: MemoryState | None, now: MemoryState) -> str:
    """Return the ``subject`` of an OOM kill. The peak covers the cgroup's lifetime, and includes the page cache."""
    pairs = zip(before.limit_hits if before else (), now.limit_hits, strict=False)
    reached = [level for level, (earlier, current) in enumerate(pairs) if earlier != current]
    if reached:
        is_own_limit = reached[0] == 0
        return "" if is_own_limit else PARENT_LIMIT
    if now.limit_hits and None not in now.limit_hits:
        return LIMIT_NOT_REACHED
    return PARENT_LIMIT if now.is_parent_limit else ""


def count_kills(before: MemoryState | None, now: MemoryState) -> int | None:
    """Return the number of OOM kills between two readings, or None if it is unknown."""
    if before is None or before.kills is None or now.kills is None:
        return None
    return max(0, now.kills - before.kills)
