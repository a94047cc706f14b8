"""The lifecycle of one round's coordinator: start, replay of the hosts' joins, training and exit."""

from __future__ import annotations

import socket
from collections.abc import Callable, Mapping
from typing import Final

from twisted.internet.defer import CancelledError, Deferred
from twisted.internet.error import ConnectingCancelledError
from twisted.internet.interfaces import IReactorTime
from twisted.logger import Logger

from flodl_tw.agent.workers.guarded_process import GuardedProcess
from flodl_tw.coordinator.replay import ReplayError, WorldReplay
from flodl_tw.core.addresses import LOOPBACK
from flodl_tw.core.redaction import redact_secrets
from flodl_tw.core.run.coordinator import CoordinatorSettings
from flodl_tw.core.run.round import Round
from flodl_tw.core.run.run import Run
from flodl_tw.core.sanitize import make_printable
from flodl_tw.util.timers import after

STOP_SECS: Final = 10.0
"""Time that the coordinator of an interrupted round has to finish a checkpoint and exit."""
REPLAY_FAILURE_SECS: Final = 1.0
"""Time that a coordinator has to exit with its own status after a failed replay."""
Spawn = Callable[[Mapping[str, str], Callable[[str], None]], GuardedProcess]
"""Starts the program, given additional environment variables and a callback for output lines."""
_log = Logger()


class CoordinatorSession:
    """Runs the coordinator of one round and reports its state to the run."""

    def __init__(self, reactor: IReactorTime, settings: CoordinatorSettings, run: Run, round_: Round) -> None:
        self.replay = WorldReplay(reactor, round_.world)
        self._reactor = reactor
        self._settings = settings
        self._run = run
        self._round = round_
        self._start_deadline = reactor.seconds() + settings.start_secs
        self._process: GuardedProcess | None = None
        self._is_ready = False
        self._is_finishing = False
        self._is_stopped = False
        round_.add_cleanup(self._stop)

    async def supervise(self, spawn: Spawn, forward_to: Callable[[int | None], None]) -> None:
        """Run the process until it exits. ``forward_to`` receives its port when it is ready, and None afterwards."""
        if self._is_stopped:
            return
        try:
            with socket.create_server((LOOPBACK, 0)) as unused:
                port = unused.getsockname()[1]
            environ = self.replay.launcher_environ(port, nccl=self._run.settings.nccl)
            process = self._process = spawn(environ, _log_output)
        except OSError as error:
            self._run.coordinator_exited(self._round, None, f"the coordinator cannot be started: {error.strerror}")
            return
        self._run.coordinators.record_start(self._round, process.pid)
        problem = await self._start(process, port)
        if self._is_ready:
            forward_to(port)
        await process.ended.wait()
        self.replay.close()
        forward_to(None)
        can_restart = self._is_ready and not self._is_finishing
        failure = self._describe_failure(process, problem)
        self._run.coordinator_exited(self._round, process.exit_code, failure, can_restart=can_restart)

    def finish(self) -> None:
        """Give the ``--coordinator`` program time to run its post-training code, now that every rank has exited."""
        if self._process is not None and self._process.exit_code is None:
            self._is_finishing = True
            self.replay.close()
            self._process.terminate(self._settings.finish_secs)

    def _stop(self) -> None:
        self._is_stopped = True
        self.replay.close()
        if self._process is not None:
            self._process.terminate(STOP_SECS if self._is_ready else 0)

    async def _start(self, process: GuardedProcess, port: int) -> str | None:
        """Join the coordinator on behalf of each host, then let the hosts start. Return an error message or None."""
        forming = Deferred.fromCoroutine(self.replay.form(port))
        process.ended.wait().addCallback(lambda _: forming.cancel())
        timeout = after(self._reactor, max(0.0, self._start_deadline - self._reactor.seconds()), forming.cancel)
        try:
            launch = await forming
        except ReplayError as error:
            process.terminate(REPLAY_FAILURE_SECS)
            return str(error)
        except (CancelledError, ConnectingCancelledError):
            if process.exit_code is not None:
                return "failed to start"
            process.terminate()
            return f"was not ready within {self._settings.start_secs} s (--coordinator-timeout)"
        finally:
            timeout.cancel()
        self._is_ready = True
        self._run.coordinators.record_ready(self._round, launch)
        return None

    def _describe_failure(self, process: GuardedProcess, problem: str | None) -> str | None:
        """Return why the exit is a failure, or None if it was expected."""
        status = process.describe_exit()
        if self._is_stopped:
            return f"the coordinator {status}" if process.exit_code and not process.is_terminated else None
        if problem is not None:
            return f"the coordinator {problem}; it {status}{_start_hint(process.exit_code, status)}"
        if not self._is_finishing:
            return f"the coordinator stopped during training; it {status}"
        if process.is_terminated:
            secs = self._settings.finish_secs
            return f"the coordinator was still running {secs} s after the last rank (--coordinator-grace); it {status}"
        return f"the coordinator {status}" if process.exit_code else None


def _start_hint(exit_code: int | None, status: str) -> str:
    # flodl's error names a setting that the user never sees.
    if "tunnel_only" in status:
        return "; the program averages with NCCL: use --backend nccl, or AverageBackend::Cpu in the program"
    return "" if exit_code else "; the program must run flodl's Trainer"


def _log_output(line: str) -> None:
    _log.info("[coordinator] {line}", line=make_printable(redact_secrets(line).expandtabs()))
