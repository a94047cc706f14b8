"""Process setup for agents: signals, shared output and orphan reaping."""

from __future__ import annotations

import contextlib
import os
import resource
import select
import signal
from collections.abc import Callable, Mapping
from functools import partial
from typing import Final, cast

from twisted.internet import process
from twisted.internet.defer import Deferred, gatherResults
from twisted.logger import (
    FilteringLogObserver,
    ILogObserver,
    LogEvent,
    LogLevel,
    LogLevelFilterPredicate,
    eventAsText,
    globalLogBeginner,
)

from flodl_tw.agent.agent import Agent
from flodl_tw.agent.console import Console
from flodl_tw.agent.gpu.devices import DeviceSelection
from flodl_tw.agent.hooks import AgentHooks
from flodl_tw.agent.outcome import Outcome, transient
from flodl_tw.agent.output_recovery import OutputRecovery
from flodl_tw.agent.round.worker_group import WorkerGroup
from flodl_tw.agent.settings import AgentSettings
from flodl_tw.agent.workers.spawn import Guardian
from flodl_tw.net import sockets
from flodl_tw.util.output_writer import STDERR, STDOUT, OutputWriter
from flodl_tw.util.process_limit import can_start_tasks, describe_process_limit
from flodl_tw.util.reactor import IReactor
from flodl_tw.util.signals import STOP_SIGNALS
from flodl_tw.util.stdio import stderr_line
from flodl_tw.util.timers import create_loop

FLUSH_SECS: Final = 5.0
"""Time limit for the final output flush after a stop signal."""
DISK_STALL_SECS: Final = 60.0
"""Stall timeout for the final flush of ``--log-dir``, whose mount may be dead."""
REAP_INTERVAL_SECS: Final = 1.0
RESTORE_INTERVAL_SECS: Final = 2.0
HELPER_TASKS: Final = 4
"""Processes and threads needed besides the ranks: the guardian, its thread, and the stdout and stderr writers."""


def _reap_orphans() -> None:
    """Reap the orphans that PID 1 inherits. Twisted reaps only the processes it started."""
    with contextlib.suppress(OSError):
        while exited := os.waitid(os.P_ALL, 0, os.WEXITED | os.WNOHANG | os.WNOWAIT):
            if exited.si_pid in process.reapProcessHandlers:
                # waitid() keeps returning this child until Twisted reaps it.
                return
            os.waitpid(exited.si_pid, 0)


class AgentRunner:
    """The agents in this process, which share a guardian (watchdog) process, output and signal handling."""

    def __init__(
        self,
        reactor: IReactor,
        environ: Mapping[str, str],
        stop_grace: float,
        console: Console,
        *,
        shows_progress: bool = False,
    ) -> None:
        self._reactor = reactor
        self._environ = environ
        self.console = console
        self._shows_progress = shows_progress
        stderr_line.start_tracking()
        recovery = OutputRecovery(reactor, self._retry_output, console.show)
        self.sink = OutputWriter(
            pause=lambda: self._for_each_agent(Agent.pause),
            resume=lambda: self._for_each_agent(Agent.resume),
            from_thread=reactor.callFromThread,
            on_error=recovery.handle_error,
            on_recovery=recovery.handle_recovery,
        )
        console.write = partial(self.sink.write, STDERR)
        # The output pipes need a higher descriptor limit. Children keep the original one.
        before = resource.getrlimit(resource.RLIMIT_NOFILE)
        sockets.raise_descriptor_limit()
        self._guardian = Guardian(reactor, stop_grace, environ, console.show, before)
        self._agents: list[Agent] = []
        self.is_stopping = False
        self.has_finished = False
        self.on_hangup: Callable[[], None] = lambda: None
        """Called when SIGHUP is about to stop the agents."""

    def add(self, settings: AgentSettings, choice: DeviceSelection, hooks: AgentHooks | None = None) -> Agent:
        agent = Agent(
            self._reactor,
            settings,
            choice,
            self._environ,
            self.sink,
            self._guardian,
            self.console,
            shows_progress=self._shows_progress,
            hooks=hooks or AgentHooks(),
        )
        self._agents.append(agent)
        self._guardian.controller = settings.endpoint
        self._guardian.has_torchrun_signals = settings.is_launched
        return agent

    def show_log(self, min_level: str) -> None:
        """Print Twisted log events at ``min_level`` and above."""
        predicate = LogLevelFilterPredicate(LogLevel.levelWithName(min_level))
        observer = FilteringLogObserver(cast(ILogObserver, self._show_event), [predicate])
        globalLogBeginner.beginLoggingTo([observer], redirectStandardIO=False)

    def _show_event(self, event: LogEvent) -> None:
        level = event.get("log_level") or LogLevel.info
        self.console.show(eventAsText(event, includeTimestamp=False, includeSystem=False), level.name)

    async def run(self) -> list[Outcome]:
        """Run all agents and return their outcomes in the order they were added."""
        tasks = HELPER_TASKS + sum(len(agent.choice.devices) for agent in self._agents)
        if not can_start_tasks(tasks):
            outcome = transient(f"cannot start {tasks} processes and threads: {describe_process_limit()}")
            self.console.show(outcome.text, "error")
            return [outcome] * len(self._agents)
        restorer = create_loop(self._reactor, self._for_each_agent, Agent.restore_files)
        restorer.start(RESTORE_INTERVAL_SECS, now=False)
        if os.getpid() == 1:
            reaper = create_loop(self._reactor, _reap_orphans)
            reaper.start(REAP_INTERVAL_SECS)
        runs = [Deferred.fromCoroutine(agent.run()) for agent in self._agents]
        outcomes = await gatherResults(runs, consumeErrors=True)
        self.has_finished = True
        return outcomes

    def handle_signal(self, number: int) -> None:
        """Pass a signal to the agents. A SIGHUP that would kill a rank's program is a stop, so that it can save."""
        if number == signal.SIGHUP:
            if not self._can_survive_hangup:
                self._hang_up()
                return
            for group in self.groups:
                # A rank that appears to handle the signal may yet die of it, and must not then be restarted.
                group.hangups.record_hangup(self._hang_up)
        self.is_stopping |= number in STOP_SIGNALS
        self._for_each_agent(lambda agent: agent.handle_signal(number))

    @property
    def groups(self) -> list[WorkerGroup]:
        return [agent.workers for agent in self._agents if agent.workers is not None]

    @property
    def has_ranks(self) -> bool:
        return bool(self.groups)

    @property
    def _can_survive_hangup(self) -> bool:
        return self.has_ranks and all(group.can_survive_hangup for group in self.groups)

    def _hang_up(self) -> None:
        """Stop as after SIGTERM, unless a signal is already stopping the agents."""
        if self.is_stopping:
            return
        self.on_hangup()
        self.is_stopping = True
        self._for_each_agent(lambda agent: agent.stop(signal.SIGHUP))

    def close(self) -> None:
        """Let the guardian (watchdog) process exit, and flush the output. This blocks while its reader pauses."""
        self._guardian.close()
        for number in (*STOP_SIGNALS, signal.SIGHUP, signal.SIGQUIT):
            if signal.getsignal(number) is not signal.SIG_IGN:
                # Let another signal interrupt the flush.
                signal.signal(number, signal.SIG_DFL)
        if self.is_stopping:
            left = self.sink.close(FLUSH_SECS, FLUSH_SECS)
        else:
            for descriptor in (STDOUT, STDERR):
                self.sink.flush(descriptor)
            left = self.sink.close(DISK_STALL_SECS)
        self.console.write = None
        with contextlib.suppress(OSError):
            if left and select.select([], [STDERR], [], 0)[1]:
                line = self.console.format(f"dropped {left} bytes of unread output", "warn")
                os.write(STDERR, f"{line}\n".encode())

    def _retry_output(self, descriptor: int) -> None:
        self.sink.retry(descriptor)

    def _for_each_agent(self, action: Callable[[Agent], None]) -> None:
        for agent in self._agents:
            action(agent)
