"""Detects and names the limits on processes and threads."""

from __future__ import annotations

import errno
import resource
import threading
from contextlib import suppress
from pathlib import Path

from flodl_tw.util import proc


def can_start_tasks(count: int) -> bool:
    """Return whether ``count`` more processes or threads can run. Linux counts both against the same limits."""
    release = threading.Event()
    started = []
    with suppress(RuntimeError):
        for _ in range(count):
            thread = threading.Thread(target=release.wait, daemon=True)
            thread.start()
            started.append(thread)
    release.set()
    for thread in started:
        thread.join()
    return len(started) == count


def describe_process_limit() -> str:
    """Return the limits in force and how to raise them."""
    soft, _ = resource.getrlimit(resource.RLIMIT_NPROC)
    limits = f"RLIMIT_NPROC is {'unlimited' if soft == resource.RLIM_INFINITY else soft}"
    if (pids_max := _read_pids_max()) is not None:
        limits += f", the cgroup's pids.max is {pids_max}"
    return f"the process limit is too low ({limits}); raise ulimit -u, systemd's TasksMax or the container's PID limit"


def describe_spawn_error(error: OSError) -> str:
    return describe_process_limit() if error.errno == errno.EAGAIN else str(error.strerror)


def _read_pids_max() -> int | None:
    """Return the lowest limit of this process's cgroup and its ancestors, if any."""
    limits = []
    with suppress(OSError):
        group = Path(proc.read_cgroups().get("", ""))
        for path in (group, *group.parents):
            with suppress(OSError, ValueError):
                limits.append(int(Path("/sys/fs/cgroup", path, "pids.max").read_text()))
    return min(limits, default=None)
