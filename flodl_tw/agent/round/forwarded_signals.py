"""Forwards signals such as SIGUSR1, and tells the controller of those that may explain the ranks' exit code 0.

A signal that the ranks ignore does not count. While no rank is running, SIGHUP and SIGQUIT stop the agent instead, and
SIGUSR1 and SIGUSR2 are ignored.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from signal import SIGHUP

from twisted.internet.interfaces import IReactorTime

from flodl_tw.agent.control.link import JoinLink
from flodl_tw.agent.outcome import signal_name
from flodl_tw.agent.round.local_rank import LocalRank
from flodl_tw.agent.workers.monitor import RankMonitor
from flodl_tw.agent.workers.processes import Child, Children
from flodl_tw.agent.workers.signal_path import Effect, is_ignored, predict_effect
from flodl_tw.agent.workers.spawn import JOB_SIGNAL_SECS
from flodl_tw.core.wire.extensions import MAX_GRACE
from flodl_tw.core.wire.interruptions import RanksSignaled


@dataclass(eq=False)
class ForwardedSignals:
    clock: IReactorTime
    link: JoinLink
    children: Children
    monitor: RankMonitor
    ranks: Mapping[Child, LocalRank]
    round: int

    def __post_init__(self) -> None:
        self._reached_at: dict[int, float] = {}
        """When each signal first reached a rank that did not ignore it."""
        self._blocked_at: dict[int, float] = {}
        """When a wrapper first ignored each signal, although its program would not have."""
        self._last_exit_at = -math.inf

    @property
    def is_hangup_fatal(self) -> bool:
        """Whether SIGHUP would kill a rank's program. One that appears to handle the signal may yet die of it."""
        return any(predict_effect(*pids, SIGHUP) is Effect.FATAL for pids in self._list_processes())

    def forward(self, number: int) -> None:
        """Forward a signal to every rank, but not to flodl's relay process."""
        now = self.clock.seconds()
        for leader, program in self._list_processes():
            if predict_effect(leader, program, number) is not Effect.IGNORED:
                self._reached_at.setdefault(number, now)
            elif not is_ignored(program, number):
                self._blocked_at.setdefault(number, now)

        # A scheduler may signal the ranks slightly before their agent.
        if now <= self._last_exit_at + JOB_SIGNAL_SECS:
            self._reached_at.setdefault(number, now)
            self._report()
        self.children.signal(number, self.ranks)

    def handle_success(self) -> None:
        """Note that a rank has exited with 0. Call this before reporting its exit."""
        self._last_exit_at = self.clock.seconds()
        self._report()

    def _list_processes(self) -> Iterator[tuple[int, int]]:
        """Yield each running rank's first process and its program."""
        for child, local in self.ranks.items():
            if child.running:
                yield child.session, self.monitor.get_pid(local.rank)

    def _report(self) -> None:
        if any(child.running for child in self.ranks):
            return
        times = dict(self._reached_at)
        for number, at in self._blocked_at.items():
            # A signal to every process of the job does not depend on the wrapper.
            if self.children.guardian.has_job_signal(number, at - JOB_SIGNAL_SECS):
                times[number] = min(at, times.get(number, at))
        for number, at in times.items():
            age_secs = min(self.clock.seconds() - at, MAX_GRACE)
            self.link.send_extension(RanksSignaled(self.round, signal_name(number), age_secs))
