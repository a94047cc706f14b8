"""Delays a restart while the last round's dying processes may still hold their GPUs.

/proc shows the state of a process's main thread. A process is therefore a zombie, and counts as gone, while its last
thread is still closing its descriptors. With much pinned memory, a GPU's driver can take long to do that.
"""

from __future__ import annotations

import os
from collections.abc import Collection
from contextlib import suppress
from typing import Final

from twisted.internet.interfaces import IReactorTime
from twisted.internet.task import deferLater

from flodl_tw.agent.console import Log
from flodl_tw.agent.workers.guardian import read_proc_stat
from flodl_tw.core.formatting import format_duration, format_pids

POLL_SECS: Final = 0.02
NOTICE_SECS: Final = 3.0


def find_zombies(sessions: Collection[int], pids: Collection[int] | None = None) -> list[int]:
    """Return the zombies in ``sessions`` that still have threads. Given ``pids``, check only those."""
    if pids is None:
        pids = [int(name) for name in os.listdir("/proc") if name.isdecimal()]

    found = []
    for pid in pids:
        with suppress(OSError, ValueError):
            state, _, _, session, *_, thread_count = read_proc_stat(pid)[:18]
            if state == b"Z" and int(session) in sessions and int(thread_count) > 1:
                found.append(pid)
    return found


async def wait_for_zombies(clock: IReactorTime, sessions: Collection[int], deadline: float, log: Log) -> None:
    """Wait until no zombie in ``sessions`` has a thread left. At ``deadline``, warn and return."""
    notice_at = clock.seconds() + NOTICE_SECS
    has_announced = False
    pids = find_zombies(sessions) if sessions else []
    while pids:
        now = clock.seconds()
        subject = f"{format_pids(pids)} of the last round"
        if now >= deadline:
            risk = "the new ranks may lack GPU memory; a longer --stop-grace extends this wait"
            log(f"gave up waiting for {subject} to exit, so {risk}", "warn")
            return
        if now >= notice_at and not has_announced:
            has_announced = True
            limit = format_duration(round(deadline - now))
            log(f"waiting up to {limit} for {subject} to finish exiting and release any GPUs")

        await deferLater(clock, POLL_SECS)
        pids = find_zombies(sessions, pids)
