"""Finds the cgroups below which a test of a real scheduler can create its own."""

import os
from pathlib import Path


def find_own_cgroups():
    """Return this process's cgroup for each cgroup v1 hierarchy, by the names of its controllers."""
    rows = [line.split(":", 2) for line in Path("/proc/self/cgroup").read_text().splitlines()]
    return {names: Path(f"/sys/fs/cgroup/{names}{path}") for _, names, path in rows}


def find_cgroup_problem(controllers):
    """Return the reason why a test cannot create cgroups with these controllers, or None."""
    cgroups = find_own_cgroups()
    for name in controllers:
        if name not in cgroups:
            return f"it needs cgroup v1 with a hierarchy for each controller, and {name} has none of its own"
        if not cgroups[name].is_dir() or os.statvfs(cgroups[name]).f_flag & os.ST_RDONLY:
            return f"it needs to create cgroups, and {cgroups[name]} is missing or read-only"
    return None
