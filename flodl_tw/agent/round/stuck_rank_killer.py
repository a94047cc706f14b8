"""Kills a rank's interpreter that has raised an uncaught exception, but does not exit.

If the rank is a shell script, the script decides whether the rank has failed. It can survive a failed check or retry
the training program. The agent kills only an interpreter that is stuck, and reports the exception only if the round
fails before the script has continued for 10 s or started another interpreter.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from signal import SIGKILL

from twisted.internet.interfaces import IReactorTime

from flodl_tw.agent.console import Log
from flodl_tw.agent.outcome import SIGNAL_BASE
from flodl_tw.agent.round.group_state import GroupState
from flodl_tw.agent.round.local_rank import LocalRank
from flodl_tw.agent.workers.exit_watcher import MIN_EXIT_SECS, ExitWatcher
from flodl_tw.agent.workers.monitor import RankMonitor
from flodl_tw.agent.workers.processes import Children


@dataclass(eq=False)
class StuckRankKiller:
    clock: IReactorTime
    children: Children
    monitor: RankMonitor
    stop_grace: float
    get_state: Callable[[], GroupState]
    log: Log

    def __post_init__(self) -> None:
        self._watchers: dict[ExitWatcher, LocalRank] = {}
        self._killed: set[int] = set()

    def watch(self, local: LocalRank, pid: int) -> None:
        """Wait for the exit of the process ``pid``, whose main thread has died of an exception."""
        secs = max(self.stop_grace, MIN_EXIT_SECS)
        kill = partial(self._kill, local, pid)
        self._watchers[ExitWatcher(self.clock, self.children.guardian.sessions, local.child, pid, secs, kill)] = local

    def spare_exiting_ranks(self, *, is_last_round: bool) -> None:
        """Keep the coming stop's signal from the ranks whose exit handlers may be saving or uploading.

        Waiting for a handler to begin would delay a restart, so before one, only the busy ranks are spared.
        """
        for watcher, local in self._watchers.items():
            if local.child.running and watcher.is_watching and (is_last_round or watcher.is_busy()):
                self.children.spare(local.child, watcher.pid)

    def has_caused_exit(self, pid: int, code: int) -> bool:
        """Return whether a rank's exit code is the result of killing its process ``pid``."""
        return pid in self._killed and code in (-SIGKILL, SIGNAL_BASE + SIGKILL)

    def stop(self) -> None:
        for watcher in self._watchers:
            watcher.cancel()

    def _kill(self, local: LocalRank, pid: int, secs: float) -> None:
        if not local.child.running or self.get_state().is_stopping:
            return
        is_wrapped = pid != local.child.session
        target = f"process {pid} of rank {local.rank}" if is_wrapped else f"rank {local.rank}"
        self.log(f"killing {target}: a thread or exit handler has kept it alive {secs:.0f} s after its exception")
        self._killed.add(pid)
        if is_wrapped:
            # The wrapper script decides whether the rank has failed.
            with suppress(OSError):
                os.kill(pid, SIGKILL)
        else:
            self.monitor.kill(local.rank)
