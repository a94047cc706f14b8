"""Tells whether the agent runs in a container, job or service that ends with it.

A leftover process that is still writing at the time limit is then a lost save, and the host exits with 1.
"""

from __future__ import annotations

import os
from collections.abc import Mapping
from contextlib import suppress
from typing import Final

from flodl_tw.core.environ import is_slurm_job
from flodl_tw.util import proc

INIT_PROGRAMS: Final = frozenset(
    {"tini", "tini-static", "docker-init", "dumb-init", "catatonit", "podman-init", "starter", "starter-suid"}
)
"""These pass a signal on to their child, and end the container when it exits. The starters are Apptainer's."""


def does_exit_kill_leftovers(environ: Mapping[str, str]) -> bool:
    """Return whether the processes that this one leaves running are known to be killed after its exit."""
    if is_slurm_job(environ) or environ.get("SYSTEMD_EXEC_PID") == str(os.getpid()):
        return True

    with suppress(OSError):
        stat = own = proc.read_stat("self")
        # A script keeps its commands in its own process group. An interactive shell or a server does not.
        while stat.group == own.group:
            if stat.pid == 1 or (stat.parent == 1 and proc.read_name(1) in INIT_PROGRAMS):
                return True
            stat = proc.read_stat(stat.parent)
    return False
