"""Stops ``launch`` and ``run`` when their terminal closes, so that the ranks save instead of dying of SIGHUP.

If all of the host's ranks handle or ignore SIGHUP, they receive it and carry on. If one then dies of it, as ``timeout``
and a shell with an ``EXIT`` trap do, or exits with 129, the command stops instead of restarting the rank. It also stops
if a rank exits with 143 or dies of SIGTERM within ``--stop-grace`` of the hang-up, unless a restart has already asked
that rank to stop. Any other failure, even of the save, counts as a crash. A launcher without running ranks keeps its
controller if the other hosts can go on training without it.

A ``kill -HUP`` that would kill the ranks reaches them 2 s late, in case the terminal is about to close.
"""

from __future__ import annotations

import errno
import os
from dataclasses import dataclass
from signal import SIGHUP, SIGTERM
from typing import Final

from twisted.internet.interfaces import IReactorTime

from flodl_tw.agent.round.worker_group import WorkerGroup
from flodl_tw.agent.runner import AgentRunner
from flodl_tw.launch.job import Job
from flodl_tw.util.timers import after, create_loop

CLOSE_SECS: Final = 0.1
"""Time for the terminal to close after a SIGHUP. A shell signals its jobs just before it exits."""
SLOW_CLOSE_SECS: Final = 2.0
"""The same limit if the signal would kill ranks. A shell may first run its exit trap."""
POLL_SECS: Final = 0.5
DETACHED_POLLS: Final = 3


def has_terminal() -> bool:
    """Return whether this process has a controlling terminal."""
    try:
        os.close(os.open("/dev/tty", os.O_RDONLY | os.O_NONBLOCK))
    except OSError as error:
        return error.errno not in (errno.ENXIO, errno.EIO)
    return True


def has_session_leader() -> bool:
    return os.path.exists(f"/proc/{os.getsid(0)}")


class TerminalWatcher:
    """Tracks whether a SIGHUP can come from the terminal. A job that has outlived it, as after ``disown``, has none."""

    def __init__(self, clock: IReactorTime) -> None:
        self._misses = 0
        self._loop = create_loop(clock, self._poll)
        if has_terminal():
            self._loop.start(POLL_SECS, now=False)

    @property
    def is_attached(self) -> bool:
        return bool(self._loop.running)

    def _poll(self) -> None:
        # A busy shell passes the hang-up on late, but before it exits.
        if has_terminal() or has_session_leader():
            return
        self._misses += 1
        if self._misses == DETACHED_POLLS:
            self._loop.stop()


@dataclass(eq=False)
class TerminalJob(Job):
    """A job whose agents run in this process. Any SIGHUP other than a hang-up is forwarded to the ranks."""

    agents: AgentRunner

    def __post_init__(self) -> None:
        super().__post_init__()
        self._terminal = TerminalWatcher(self.reporter.reactor)
        self._has_hung_up = False
        """Whether the job is stopping, and its terminal has closed."""
        self._expects_logout = False

    def handle_signal(self, number: int) -> None:
        if number == SIGTERM and self._expects_logout:
            # logind sends SIGTERM at a logout. As a second stop signal, it would skip the grace period.
            self._expects_logout = False
        elif number != SIGHUP:
            super().handle_signal(number)
        elif self._terminal.is_attached and has_terminal():
            is_fatal = self.agents.has_ranks and not self.agents.can_survive_hangup
            deadline = self.reporter.reactor.seconds() + (SLOW_CLOSE_SECS if is_fatal else CLOSE_SECS)
            self._wait_for_close(deadline, self.agents.groups)
        else:
            self._handle_sighup()

    def _wait_for_close(self, deadline: float, groups: list[WorkerGroup]) -> None:
        """Handle a SIGHUP once its meaning is clear. If it was meant for ranks that have since exited, drop it."""
        if not has_terminal():
            self._handle_sighup()
        elif self.reporter.reactor.seconds() < deadline:
            after(self.reporter.reactor, CLOSE_SECS, self._wait_for_close, deadline, groups)
        elif not groups or groups == self.agents.groups:
            self._handle_sighup()

    def _handle_sighup(self) -> None:
        if self._has_hung_up:
            return
        if has_terminal() or not self._terminal.is_attached or self._serves_only_other_hosts:
            super().handle_signal(SIGHUP)
        elif self.agents.can_survive_hangup:
            self.agents.call_on_fatal_hangup(self._stop)
            super().handle_signal(SIGHUP)
        else:
            self._stop()

    @property
    def _serves_only_other_hosts(self) -> bool:
        """Whether this host has no part in the job except its controller, which the other hosts still need."""
        if self.controller.server is None or self.agents.has_ranks:
            return False
        return self.agents.has_finished or self.controller.can_others_train

    def _stop(self) -> None:
        if self._has_hung_up:
            return
        self._has_hung_up = True
        self._expects_logout = True
        if self.agents.is_stopping:
            return
        self.controller.stop_signals = (*self.controller.stop_signals, SIGHUP)
        self.controller.record_signal(SIGHUP, self.reporter.settings.host)
        self.agents.hang_up()
        self.controller.handle_signal(SIGHUP)
