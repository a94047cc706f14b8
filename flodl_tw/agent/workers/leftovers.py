"""Decides when the processes that ranks leave running get SIGTERM. Any of them may be saving or uploading.

=============================================  =======================================================================
How the rank ended                             What it left gets SIGTERM
=============================================  =======================================================================
It exited by itself with 0                     after 10 s, once nothing is writing
It failed by itself, even during the stop      once nothing is writing
A stop or a signal ended it                    at once, except that the first row applies to what it has started since
=============================================  =======================================================================

A wrapper script that a stop has ended always takes the last row, because its program has yet to learn of the stop.

If the whole run succeeds, the wait does not depend on ``--stop-grace``. Except under ``--persist`` or flodl's
coordinator, the processes that outlast it are then named and left running. They print to the agent's terminal or file,
without prefixes. If the agent writes to a pipe or an ssh session, their output goes to ``--log-dir``, or is discarded.
A stop signal during that wait stops them once they are not writing. The agent's status is then 128 plus the signal,
although the report says that the ranks succeeded.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Mapping
from contextlib import suppress
from signal import SIGCONT, SIGTERM
from typing import Final

from flodl_tw.agent.workers.guardian import find_descendants, find_late_processes
from flodl_tw.agent.workers.spawn import Guardian
from flodl_tw.agent.workers.write_watcher import PAUSE_SECS, WriteWatcher
from flodl_tw.core.formatting import join_truncated
from flodl_tw.core.sanitize import make_printable
from flodl_tw.util import proc

IDLE_SECS: Final = 1.4
"""The time for which the leftovers of a failure are watched if they do nothing. It delays a restart."""
MAX_LISTED_NAMES: Final = 8


def describe_leftovers(pids: Collection[int]) -> str:
    """Count and name the processes. Never show their arguments, which can hold passwords."""
    names = set()
    for pid in pids:
        with suppress(OSError):
            names.add(make_printable(proc.read_name(pid)))
    processes = "1 process" if len(pids) == 1 else f"{len(pids)} processes"
    listed = f" ({join_truncated(sorted(names), MAX_LISTED_NAMES)})" if names else ""
    return f"{processes} that the ranks left running{listed}"


class Leftovers:
    """The leftovers of one round, by session. No process gets SIGTERM twice, because that could interrupt its save."""

    def __init__(self, guardian: Guardian, log: Callable[[str, str], None]) -> None:
        self.spared: dict[int, set[int]] = {}
        """The processes that were waited for in the last ``update``, by session."""
        self.uploaders: set[int] = set()
        """The processes whose reads all count as writes."""
        self.watcher: WriteWatcher | None = None
        self._guardian = guardian
        self._log = log
        self._patience: dict[int, float] = {}
        """For each session whose processes may all be saving, the time until which they may be idle."""
        self._signaled_ticks: dict[int, int] = {}
        self._terminated: dict[int, set[int]] = {}
        """The processes that have had SIGTERM, by session."""
        self._terminated_at: dict[int, float] = {}
        self._has_logged_wait = False

    def record_signal(self, session: int, ticks: int) -> None:
        """Record when a session's leader got its stop signal, on the clock of ``get_boot_ticks``."""
        self._signaled_ticks[session] = ticks

    def spare_session(self, session: int, idle_until: float) -> None:
        """Wait for all of a session's processes while they write, and for their first write until ``idle_until``."""
        self._patience[session] = idle_until
        self._guardian.mark_handled(session)

    def get_wait_end(self, session: int) -> float:
        """Return when a spared session first got SIGTERM, which is infinite until it has. For others, return 0."""
        return self._terminated_at.get(session, math.inf) if session in self._patience else 0

    def end_wait(self, now: float) -> None:
        """Wait no longer for the processes that are spared now."""
        if self.watcher is not None:
            self.watcher.limit_at = now

    def is_saving(self, pids: Collection[int], now: float, console_bytes: int, idle_secs: float = 0) -> bool:
        """Return whether to keep waiting for the processes. ``idle_secs`` is the time for a newcomer's first write."""
        watcher = self.watcher = self.watcher or WriteWatcher(now, self.uploaders)
        if idle_secs:
            watcher.expect_writes(now, idle_secs)
        is_saving = watcher.is_writing(pids, now, console_bytes)

        if is_saving and watcher.has_written and not self._has_logged_wait:
            self._has_logged_wait = True
            self._log(f"waiting for the writes of {describe_leftovers(pids)}", "info")
        return is_saving

    def update(self, left: Mapping[int, list[int]], now: float, console_bytes: int) -> None:
        """Send SIGTERM to the processes that are due. ``left`` has the sessions whose leaders have exited."""
        spared = {session: self._find_savers(session, pids) for session, pids in left.items()}
        for session in left.keys() - self._terminated.keys():
            if not spared[session] or session not in self._patience:
                self.terminate(session, left[session], now, spared[session])

        spared = {session: pids for session, pids in spared.items() if pids}
        idle_secs = max(
            (self._get_idle_secs(session, now) for session in spared.keys() - self.spared.keys()), default=0
        )
        self.spared = spared
        savers = set[int]().union(*spared.values())
        if not savers or self.is_saving(savers, now, console_bytes, idle_secs):
            return

        self._log(f"terminating {describe_leftovers(savers)}", "info")
        for session, pids in spared.items():
            self.terminate(session, left[session], now, set(left[session]) - pids)
        self.spared = {}
        self.watcher = None

    def terminate(self, session: int, pids: Collection[int], now: float, spared: Collection[int] = ()) -> None:
        """Send SIGTERM to the session, whose processes are ``pids``, except to ``spared``."""
        self._terminated.setdefault(session, set()).update(set(pids).difference(spared))
        self._terminated_at.setdefault(session, now)
        self._guardian.mark_handled(session)
        self._guardian.sessions.signal(SIGTERM, {session}, spared)
        self._guardian.sessions.signal(SIGCONT, {session})

    def _find_savers(self, session: int, pids: Collection[int]) -> set[int]:
        """Return the processes that have not had SIGTERM, and that may be saving."""
        if session in self._terminated:
            # A process that has had the signal still needs its children, until it exits too.
            return set(pids) - find_descendants(self._terminated[session], pids)
        if session in self._patience:
            return set(pids)
        if session in self._signaled_ticks:
            return find_late_processes(pids, self._signaled_ticks[session])
        return set()

    def _get_idle_secs(self, session: int, now: float) -> float:
        if session in self._terminated:
            return PAUSE_SECS
        return max(IDLE_SECS, self._patience.get(session, -math.inf) - now)
