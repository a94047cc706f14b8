"""The service that starts a coordinator for each world and probes the program's model signature.

When a join window opens, the program runs once to print its model signature, unless ``--model-sig`` gives it. The
coordinator inherits the controller's directory and environment, except for the token, and never outlives it.

A run succeeds only if the coordinator exits with 0 too. One that fails during training causes a restart, and one that
fails before or after training fails the run.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Coroutine, Mapping, Sequence
from typing import Any, Final

from twisted.application.service import Service
from twisted.internet.defer import Deferred, DeferredLock, gatherResults
from twisted.internet.task import deferLater
from twisted.logger import Logger

from flodl_tw.agent.workers.guarded_process import KILL_SECS, GuardedProcess
from flodl_tw.agent.workers.model_signature import query_signature
from flodl_tw.agent.workers.spawn import Guardian
from flodl_tw.controller.controller import Controller
from flodl_tw.coordinator.session import CoordinatorSession
from flodl_tw.core.addresses import LOOPBACK
from flodl_tw.core.environ import inheritable_environ
from flodl_tw.core.run import events
from flodl_tw.core.run.coordinator import CoordinatorSettings, CoordinatorState
from flodl_tw.core.run.run import Run
from flodl_tw.core.wire.refusals import RefusalCode
from flodl_tw.forwarding.backends import BackendPool
from flodl_tw.forwarding.factory import ForwardFactory
from flodl_tw.util.reactor import IReactor

KILLED: Final = -1
"""flodl's exit code for a rank that was killed."""
_log = Logger()


class CoordinatorService(Service):
    """Starts and stops coordinators in response to run events, and forwards ``channels`` to the current one."""

    def __init__(
        self,
        reactor: IReactor,
        settings: CoordinatorSettings,
        controller: Controller,
        channels: Sequence[ForwardFactory],
    ) -> None:
        self._reactor = reactor
        self._settings = settings
        self._controller = controller
        self._channels = channels
        for channel in channels:
            # flodl stops averaging for every rank if a data connection ends before its ranks are reported dead.
            channel.extend_client_timeout()
        self._guardian = Guardian(reactor, KILL_SECS, os.environ, lambda line: _log.warn("{line}", line=line))
        self._processes: set[GuardedProcess] = set()
        self._session: CoordinatorSession | None = None
        self._probe: GuardedProcess | None = None
        # Two instances of the program would compete for its checkpoint files and dashboard port.
        self._lock = DeferredLock()
        controller.journal.listen(self._handle_event)

    def stopService(self) -> Deferred[None]:
        super().stopService()
        for process in self._processes:
            process.terminate()
        ended = gatherResults([process.ended.wait() for process in self._processes])
        return ended.addCallback(lambda _: self._guardian.close())

    def _handle_event(self, event: events.Event) -> None:
        run = self._controller.run
        session = self._session
        match event.payload:
            # A mismatch can mean that the program was rebuilt since the last probe.
            case events.WindowOpened() | events.HostRefused(code=RefusalCode.MODEL_MISMATCH.value):
                if run.is_open and run.settings.model_sig is None and not run.window.is_probing_model:
                    run.window.is_probing_model = True
                    self._run_exclusively(self._probe_model, run)
            case events.WorldForming() if run.round is not None:
                if self._probe is not None:
                    self._probe.terminate()
                self._session = CoordinatorSession(self._reactor, self._settings, run, run.round)
                self._run_exclusively(self._session.supervise, self._spawn, self._forward_to)
            case events.RankExitReported(host=host, rank=rank, code=code) if session is not None:
                session.replay.report_exit(host, rank, code)
            case events.HostLost(host=host, ranks=ranks) if session is not None:
                # The launcher does not treat a closed join connection as a failure.
                for rank in ranks:
                    session.replay.report_exit(host, rank, KILLED)
            case events.CoordinatorChanged(state=CoordinatorState.FINISHING) if session is not None:
                session.finish()

    def _run_exclusively(self, task: Callable[..., Coroutine[Any, Any, None]], *args: object) -> None:
        async def run_task() -> None:
            async with self._lock:
                # The task publishes events, so it must not run inside the journal's dispatch.
                await deferLater(self._reactor, 0)
                if self.running:
                    with _log.failuresHandled("unexpected error while supervising the coordinator"):
                        await task(*args)

        Deferred.fromCoroutine(run_task())

    async def _probe_model(self, run: Run) -> None:
        """Query the program for its model signature, so that a host with another model is refused at admission."""

        def spawn(variables: Mapping[str, str], on_line: Callable[[str], None]) -> GuardedProcess:
            self._probe = self._spawn(variables, on_line)
            return self._probe

        signature = None
        if run.is_open:
            signature, status = await query_signature(spawn, self._settings.start_secs)
            if signature is None and run.is_open:
                _log.warn(
                    "the coordinator printed no model signature and {status}; "
                    "check that it runs flodl's Trainer on this machine",
                    status=status,
                )
        run.model_probed(signature)

    def _spawn(self, variables: Mapping[str, str], on_line: Callable[[str], None]) -> GuardedProcess:
        environ = {**inheritable_environ(os.environ), **variables}
        process = GuardedProcess(self._reactor, self._guardian, self._settings.argv, environ, on_line)
        self._processes.add(process)
        process.ended.wait().addCallback(lambda _: self._processes.remove(process))
        return process

    def _forward_to(self, port: int | None) -> None:
        for channel in self._channels:
            channel.abort_all()
            channel.backends = BackendPool(
                self._reactor, channel.name, [] if port is None else [f"tcp:{LOOPBACK}:{port}"]
            )
