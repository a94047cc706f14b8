"""Reads the OOM kill counter of this process's cgroup."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Final

ROOT: Final = Path("/sys/fs/cgroup")
SELF_CGROUP: Final = Path("/proc/self/cgroup")
OOM_HINT: Final = "SIGKILL usually comes from the kernel's OOM killer"


class OomKills:
    """Counts the OOM kills in the agent's cgroup, which includes its ranks, since this object was created."""

    def __init__(self, root: Path = ROOT, self_cgroup: Path = SELF_CGROUP) -> None:
        self._root, self._self_cgroup = root, self_cgroup
        self._before = self._count()

    def describe(self) -> str:
        """Describe the likely cause of an unexpected SIGKILL."""
        now = self._count()
        if now is None or self._before is None:
            return OOM_HINT
        return f"{OOM_HINT}; the cgroup's memory.events counts {now - self._before} oom_kill since the ranks started"

    def _count(self) -> int | None:
        """Return the counter, or None if it is unavailable, as in cgroup v1 or the root cgroup."""
        try:
            group = re.search(r"^0::/(.*)$", self._self_cgroup.read_text(), re.MULTILINE)
            events = "" if group is None else (self._root / group[1] / "memory.events").read_text()
        except OSError:
            return None
        found = re.search(r"^oom_kill ([0-9]+)$", events, re.MULTILINE)
        return None if found is None else int(found[1])
