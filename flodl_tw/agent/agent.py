"""The agent's main loop: connect, join, wait for the world, run the ranks and retry."""

from __future__ import annotations

import random
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import partial
from signal import SIGINT, SIGTERM, SIGUSR1, SIGUSR2
from typing import TYPE_CHECKING, Final, TypeVar

from twisted.internet import defer
from twisted.internet.defer import CancelledError, Deferred
from twisted.internet.error import CannotListenError
from twisted.internet.protocol import Factory
from twisted.internet.task import deferLater

from flodl_tw.agent.checks.health import HealthChecker, UnhealthyError
from flodl_tw.agent.console import REPEATED, ROUTINE, Console
from flodl_tw.agent.control.join_status import JoinProgress, fetch_window_state
from flodl_tw.agent.control.link import JoinLink, LinkEnded, LinkEvent
from flodl_tw.agent.control.notices import NoticeReceiver
from flodl_tw.agent.gpu.devices import DeviceSelection
from flodl_tw.agent.gpu.visibility import find_rank_gpus
from flodl_tw.agent.hooks import AgentHooks, UnusableEndpointError
from flodl_tw.agent.outcome import CLEAN, Outcome, aborted, closed_silently, rejected, stopped, transient
from flodl_tw.agent.round.worker_group import WorkerGroup
from flodl_tw.agent.settings import AgentSettings
from flodl_tw.agent.workers.environment import find_overridden_variables, predict_rank_environ
from flodl_tw.agent.workers.guarded_process import GuardedProcess
from flodl_tw.agent.workers.log_files import LogFiles
from flodl_tw.agent.workers.model_signature import PROBE_SECS, query_signature
from flodl_tw.agent.workers.processes import Children
from flodl_tw.agent.workers.spawn import Guardian
from flodl_tw.core.addresses import DEFAULT_PORT, FDL_PORT
from flodl_tw.core.environ import inheritable_environ, is_slurm_job, select_outer_variables
from flodl_tw.core.formatting import format_count, format_ranks
from flodl_tw.core.redaction import register_secrets
from flodl_tw.core.sanitize import make_printable
from flodl_tw.core.tokens import ReloadableToken
from flodl_tw.core.wire.assignment import Assignment, parse_assignment
from flodl_tw.core.wire.extensions import SPARE_WAIT_SECS, UNNEEDED, GpuWarning, RoundEnded
from flodl_tw.core.wire.join_policy import MAX_SILENT_CLOSES, REPLACEMENT_RETRY_SECS, REPLY_SECS
from flodl_tw.core.wire.messages import Abort, Accept, Hello, Reject, WorldFormed
from flodl_tw.core.wire.negotiation import Feature, JoinOptions
from flodl_tw.core.wire.notices import Notice
from flodl_tw.limits import Limits, scaled
from flodl_tw.net.connector import (
    ATTEMPTS,
    PAUSE_SECS,
    ConnectFailedError,
    Connector,
    create_endpoint,
    create_tls_wrapper,
)
from flodl_tw.net.factory import QuietFactory
from flodl_tw.net.resolver import ThreadResolver
from flodl_tw.net.sockets import get_socket
from flodl_tw.net.tunnel import Tunnel
from flodl_tw.util.output_writer import OutputWriter
from flodl_tw.util.process_limit import describe_spawn_error
from flodl_tw.util.reactor import IReactor
from flodl_tw.util.timers import PendingCall, after

if TYPE_CHECKING:
    from flodl_tw.agent.warm.starter import WarmStarter

MIN_DELAY: Final = 5.0
MAX_DELAY: Final = 60.0
"""Bounds of the exponential backoff under ``--persist``, in seconds."""
MAX_WAIT: Final = 1 << 31
LONG_RUN_SECS: Final = 120.0
"""A run of at least this length resets the backoff."""
LATE_REPLY_SECS: Final = 2
SLOW_CONNECT_SECS: Final = 10.0
"""A quiet console omits connection errors for this long, because the nodes of a job start in any order."""
FORK_SERVER_SECS: Final = 5.0
"""Time for a fork server to finish importing between rounds. It must fit in the controller's ``ready_secs``."""
ORPHAN_POLL_SECS: Final = 0.5
CONNECT_HINT: Final = (
    f"check that the controller is running on that port (default {DEFAULT_PORT}; flodl uses {FDL_PORT})"
)
ENDPOINT_HINT: Final = "check that the launcher or controller at that endpoint has started"
NO_REPLY_HINT: Final = (
    "in a row without a reply, and ignores status requests. If flodl-tw controller uses --tls-required, pass "
    "--tls-pin or --tls-ca. If you use flodl-tw launch over public addresses, pass --token-file on every node. "
    "Otherwise check the address, and that any proxy forwards raw TCP"
)
NO_TLS_HINT: Final = "in a row during the TLS handshake: check that the controller has --tls-cert"

Result = TypeVar("Result")


class WorldError(Exception):
    """The controller sent an invalid world assignment."""


@dataclass(eq=False)
class Agent:
    """The agent of one host. Child processes inherit ``environ``."""

    reactor: IReactor
    settings: AgentSettings
    choice: DeviceSelection
    environ: Mapping[str, str]
    sink: OutputWriter
    guardian: Guardian
    console: Console
    jitter: Callable[[], float] = random.random
    resolver: ThreadResolver | None = None
    shows_progress: bool = False
    """Whether to redraw a progress line on the terminal while waiting."""
    hooks: AgentHooks = field(default_factory=AgentHooks)

    def __post_init__(self) -> None:
        self._limits = Limits.at(self.settings.scale)
        self._wrap = create_tls_wrapper(self.settings.trust, self.settings.controller[0])
        self._wrap_rank = create_tls_wrapper(self.settings.trust, self.settings.controller[0], for_rank=True)
        self._token = ReloadableToken(self.settings.token, self.settings.read_token)
        self._logs = LogFiles(self.settings.log_dir, self.log, self.sink.close_descriptor)
        self._connector = Connector(
            self.reactor,
            *self.settings.controller,
            attempts=scaled(ATTEMPTS, self.settings.scale),
            connect_secs=self._limits.connect,
            log=self.log,
            jitter=self.jitter,
            resolver=self.resolver or ThreadResolver(self.reactor),
            wrap=self._wrap,
            timeout=self.settings.connect_timeout,
            on_resolved=self.hooks.prepare_connection,
        )
        self._health = HealthChecker(self.reactor, self.settings, self.environ, self.guardian, self.log)
        self._workers: WorkerGroup | None = None
        self._warm: WarmStarter | None = None
        self._interrupt: Callable[[], None] | None = None
        self._stop: Outcome | None = None
        self._ran_secs = 0.0
        self._used_ports: set[int] = set()
        """Tunnel ports of earlier rounds."""
        self._has_logged_occupied = False
        self._world_size = 0
        self._summary: Notice | None = None
        """The controller's summary of the run that the last attempt joined, if that run has ended."""

    def log(self, line: str, level: str = "info") -> None:
        self.console.show(make_printable(line), level, host=make_printable(self.settings.host))

    async def run(self) -> Outcome:
        """Run one attempt, or keep retrying under ``--persist``. Return the last outcome."""
        try:
            return await self._run_attempts()
        finally:
            if self._warm is not None:
                await self._warm.close()

    def _start_fork_server(self) -> None:
        if self.settings.preload and self._warm is None:
            from flodl_tw.agent.warm.starter import WarmStarter

            self._warm = WarmStarter(
                self.reactor, self.guardian, self.settings.program, self.settings.preload, self.log
            )
            self._warm.start(predict_rank_environ(self.environ, len(self.choice.devices)))

    async def _run_attempts(self) -> Outcome:
        if failure := self.settings.startup_failure:
            self.log(failure.text, "error")
            await self._interruptible(Deferred.fromCoroutine(self._report_unhealthy(str(UnhealthyError(failure.text)))))
            return failure
        await self._interruptible(Deferred.fromCoroutine(self._wait_for_orphans()))
        retries, awaits_token = 0, False
        while self._stop is None:
            # After a token is refused, send one hello per attempt and do not log the error again.
            max_hellos = 1 if awaits_token else MAX_SILENT_CLOSES
            outcome = await self._interruptible(Deferred.fromCoroutine(self._attempt(max_hellos)))
            if outcome.can_rejoin and self._stop is None:
                self.log("the controller no longer knows this host; joining again")
                continue
            if not (awaits_token and outcome.awaits_token):
                self._log_outcome(outcome)
            awaits_token = outcome.awaits_token
            if not (self.settings.persist and outcome.retry) or self._stop is not None:
                return outcome
            if self._ran_secs >= LONG_RUN_SECS:
                retries = 0
            # Imported here to keep it out of the agent's startup time.
            from twisted.application.internet import backoffPolicy

            delay = backoffPolicy(MIN_DELAY, MAX_DELAY, factor=2, jitter=lambda: 0)(retries)
            if not awaits_token:
                self.log(f"reconnecting in {delay:g} s (--persist)")
            await self._interruptible(deferLater(self.reactor, delay))
            retries += 1
        return self._stop

    def _log_outcome(self, outcome: Outcome) -> None:
        """End an attempt's output with the job's summary, or else with this host's own result."""
        line, is_local = f"{outcome.text} (status {outcome.status})", self.hooks.has_local_controller
        is_signalled = outcome in (stopped(SIGINT), stopped(SIGTERM))
        # The command that has the controller prints the summary itself, once the other hosts have left.
        is_summarized = self._summary is not None or (is_local and (outcome.is_rank_status or is_signalled))
        if not outcome.status:
            self.log(line, ROUTINE)
        elif is_summarized and (outcome.is_rank_status or outcome.is_abort or is_signalled):
            self.log(line, REPEATED)
        else:
            self.log(line, "info" if outcome == stopped(SIGINT) else "error")
        if self._summary is not None:
            self._show_notice(self._summary)

    def _show_notice(self, notice: Notice) -> None:
        if not self.hooks.has_local_controller:
            self.console.show_block(notice.lines, notice.level)

    async def _wait_for_orphans(self) -> None:
        """Wait for the ranks of a killed agent to exit, so that they cannot write into the next world."""
        if self.guardian.find_orphans():
            self.log("waiting for the ranks of a killed agent to exit before joining")
        while self.guardian.find_orphans():
            await deferLater(self.reactor, ORPHAN_POLL_SECS)

    def handle_signal(self, number: int) -> None:
        """Stop on SIGTERM or SIGINT. Forward other signals to the ranks; without ranks, SIGHUP and SIGQUIT stop too."""
        if number not in (SIGTERM, SIGINT) and self._workers is not None:
            self._workers.signal(number)
            return
        if number in (SIGUSR1, SIGUSR2):
            return
        if number == SIGTERM and self._stop == stopped(SIGTERM) and is_slurm_job(self.environ):
            # Slurm repeats SIGTERM when GraceTime ends, and sends SIGKILL itself after KillWait.
            return
        first, self._stop = self._stop, self._stop or stopped(number)
        if self._workers is not None:
            self._workers.stop(self._stop, signalled=number)
        elif first is None and self._interrupt is not None:
            self._interrupt()

    def pause(self) -> None:
        if self._workers is not None:
            self._workers.children.pause_output()

    def resume(self) -> None:
        if self._workers is not None:
            self._workers.children.resume_output()

    def restore_files(self) -> None:
        if self._workers is not None:
            self._workers.restore_files()

    async def _interruptible(self, step: Deferred[Result]) -> Result | Outcome:
        """Return the result of ``step``. If a signal stops the agent, cancel ``step`` and return the exit Outcome."""
        self._interrupt = step.cancel
        try:
            return await step
        except CancelledError:
            if self._stop is None:
                raise
            return self._stop
        finally:
            self._interrupt = None

    async def _attempt(self, max_hellos: int) -> Outcome:
        self._ran_secs, self._has_logged_occupied, self._summary = 0.0, False, None
        try:
            self.choice = await self._health.check_before_join(self.choice)
            return await self._join_and_run(max_hellos)
        except UnhealthyError as error:
            await self._report_unhealthy(str(error))
            return transient(f"this host is unhealthy: {error}")

    async def _report_unhealthy(self, reason: str) -> None:
        """Report why this host is unhealthy, in a join request that the controller will refuse."""
        hello = self.settings.hello((), self.choice.libtorch)
        factory = QuietFactory(lambda: JoinLink(self.reactor, self._limits, hello, self._token.get(self.log)))
        connector = replace(self._connector, timeout=0, log=lambda line: None)
        with suppress(ConnectFailedError, UnusableEndpointError, defer.TimeoutError):
            link: JoinLink = await (self._connector if self.hooks.is_awaited else connector).connect(factory)
            try:
                link.send_hello(JoinOptions(unhealthy=reason))
                await link.next(self._limits.connect)
            finally:
                link.close()

    async def _join_and_run(self, max_hellos: int) -> Outcome:
        link: JoinLink | None = None
        try:
            link, reply = await self._join_when_there_is_room(max_hellos)
            while isinstance(reply, Reject) and (retry := await self.hooks.handle_refusal(reply.reason, self.settings)):
                link.close()
                self.settings = retry
                link, reply = await self._join_when_there_is_room(max_hellos)
            if not isinstance(reply, Accept):
                return await self._diagnose_join_failure(link, reply)
            notices = NoticeReceiver(link, self._show_notice)
            outcome = await self._run_rounds(link, reply, notices)
            if notices.is_aborted:
                # A signal ends only the wait, because the outcome is already decided.
                with suppress(CancelledError):
                    await notices.wait_for_summary()
                self._summary = notices.summary
            return replace(outcome, can_rejoin=link.can_rejoin)
        except ConnectFailedError as error:
            return transient(f"{error}: {ENDPOINT_HINT if self.settings.nnodes else CONNECT_HINT}")
        except UnusableEndpointError as error:
            return transient(f"{self.settings.endpoint} {error}")
        except defer.TimeoutError:
            return transient(f"{self.settings.endpoint} is connected but did not reply in time")
        finally:
            if link is not None:
                if self._stop is not None and link.has_feature(Feature.ROLL_CALL):
                    # An assignment may be in flight.
                    link.send_departing(f"its agent was {self._stop.text}")
                await link.shut_down(is_urgent=self._stop is not None)

    async def _join_when_there_is_room(self, max_hellos: int) -> tuple[JoinLink, LinkEvent]:
        """Join the run. If another host may be leaving, retry for the time that the controller's refusal specifies."""
        deadline = None
        while True:
            link, reply = await self._join(max_hellos)
            secs = link.talk.controller_options.retry_secs if isinstance(reply, Reject) else 0
            if not secs or (deadline is not None and self.reactor.seconds() >= deadline):
                return link, reply
            link.close()
            if deadline is None:
                deadline = self.reactor.seconds() + secs
            if not self._has_logged_occupied:
                self._has_logged_occupied = True
                self.log(f"another host has this name or place; waiting up to {secs} s in case it is leaving")
            await deferLater(self.reactor, REPLACEMENT_RETRY_SECS)

    async def _join(self, max_hellos: int) -> tuple[JoinLink, LinkEvent]:
        """Send a hello and return the link and the reply. Retry if the peer closes without replying."""
        hello = self.settings.hello(self.choice.devices, self.choice.libtorch)
        if self.settings.is_trainer and hello.model_sig is None:
            hello = replace(hello, model_sig=await self._probe_model())
        factory = QuietFactory(partial(self._create_link, hello))
        for attempt in range(max_hellos):
            if attempt:
                self.log(f"{self.settings.endpoint} closed the connection during the handshake; retrying", ROUTINE)
                # A persistent agent waits longer, because the controller may be restarting behind a proxy.
                pause = MIN_DELAY if self.settings.persist else PAUSE_SECS
                await deferLater(self.reactor, pause * (0.5 + self.jitter()))
            link = await self._connect(factory)
            link.send_hello(self.settings.join_options)
            try:
                reply = await self._wait_for_reply(link)
            except BaseException:
                link.close()
                raise
            if not isinstance(reply, LinkEnded) or reply.fault or reply.unknown:
                break
        return link, reply

    async def _connect(self, factory: Factory[JoinLink]) -> JoinLink:
        if not self.console.is_quiet:
            return await self._connector.connect(factory)
        notices: list[PendingCall] = []

        def log_later(line: str) -> None:
            notices.append(after(self.reactor, SLOW_CONNECT_SECS, self.log, line))

        try:
            return await replace(self._connector, log=log_later).connect(factory)
        finally:
            for notice in notices:
                notice.cancel()

    async def _wait_for_reply(self, link: JoinLink) -> LinkEvent:
        """Return the reply to a hello. If it is late, check whether the peer is a server that will never reply."""
        deadline = self.reactor.seconds() + scaled(REPLY_SECS, self.settings.scale)
        with suppress(defer.TimeoutError):
            return await link.next(scaled(LATE_REPLY_SECS, self.settings.scale))
        server = await self._identify_server(link)
        try:
            # A busy controller also serves a store, but it has replied by now.
            return await link.next(0 if server else max(0, deadline - self.reactor.seconds()))
        except defer.TimeoutError:
            if server is None:
                raise
            raise UnusableEndpointError(server) from None

    async def _identify_server(self, link: JoinLink) -> str | None:
        # Imported here to keep it out of the agent's startup time.
        from flodl_tw.agent.control.foreign_server import identify_server

        return None if self.settings.trust else await identify_server(self.reactor, *link.peer)

    def _create_link(self, hello: Hello) -> JoinLink:
        token = self._token.get(self.log)
        if not self.settings.own_store or token is None:
            return JoinLink(self.reactor, self._limits, hello, token)
        # Imported here to keep it out of the agent's startup time.
        from flodl_tw.agent.control.resumable_link import ResumableLink

        return ResumableLink(self._connector, self.guardian, self._limits, hello, token, self.settings.stop_grace)

    async def _probe_model(self) -> bytes | None:
        """Return a flodl program's model signature, for the controller to compare with the coordinator's."""
        environ = inheritable_environ(self.environ)
        start = partial(GuardedProcess, self.reactor, self.guardian, self.settings.program)
        signature, status = await query_signature(lambda extra, read: start({**environ, **extra}, read), PROBE_SECS)
        if signature is None:
            self.log(f"the program printed no model signature and {status}; joining without a model check", "warn")
        return signature

    async def _diagnose_join_failure(self, link: JoinLink, reply: LinkEvent) -> Outcome:
        if isinstance(reply, Reject):
            return rejected(reply.reason)
        if not isinstance(reply, LinkEnded):
            return transient(f"{self.settings.endpoint} sent an unexpected {type(reply).__name__} while joining")
        if reply.fault:
            return transient(f"{self.settings.endpoint} sent an invalid reply: {reply.how}")
        if reply.unknown:
            return transient(f"TLS handshake with {self.settings.endpoint} failed: {reply.how}")
        if await fetch_window_state(self.reactor, *link.peer, self._wrap) is None:
            if server := await self._identify_server(link):
                raise UnusableEndpointError(server)
            foreign = NO_REPLY_HINT if self.settings.trust is None else NO_TLS_HINT
            return transient(f"{self.settings.endpoint} closed {MAX_SILENT_CLOSES} connections {foreign}")
        waits = self.settings.persist and self._token.read is not None
        return closed_silently(self.settings.endpoint, has_token=self._token.token is not None, awaits_token=waits)

    async def _run_rounds(self, link: JoinLink, accept: Accept, notices: NoticeReceiver) -> Outcome:
        count = len(self.choice.devices)
        if len(accept.ranks) != count:
            return transient(
                f"the controller gave {format_count(len(accept.ranks), 'rank')} for {format_count(count, 'device')}"
            )
        if (self.settings.nnodes or self.settings.node_rank is not None) and not link.has_feature(Feature.NODES):
            self.log("this controller ignores --node-rank and --nnodes; upgrade it", "warn")
        wait = accept.formation_wait_secs
        # The accepted ranks follow arrival order, which --node-rank overrides when the world forms.
        node_rank = self.settings.node_rank if link.has_feature(Feature.NODES) else None
        position = f"with {format_ranks(accept.ranks)}" if node_rank is None else f"as node {node_rank}"
        detail = (
            f"as a spare with {format_count(count, 'rank')}; waiting until needed"
            if wait >= SPARE_WAIT_SECS
            else f"{position}; waiting for the world (up to {wait} s)"
        )
        line = f"joined {self.settings.endpoint} {detail}"
        self.log(line, "info" if wait >= SPARE_WAIT_SECS else ROUTINE)
        self.hooks.handle_accept()
        self._health.gpu_warning.wait().addCallback(lambda reason: link.send_extension(GpuWarning(reason)))
        try:
            # Start the guardian early so that it is ready before the ranks.
            self.guardian.start()
        except OSError as error:
            return transient(f"cannot start the guardian process: {describe_spawn_error(error)}")
        self._start_fork_server()
        while True:
            outcome = await self._run_round(
                link, notices, min(wait, MAX_WAIT) + scaled(REPLY_SECS, self.settings.scale)
            )
            if not isinstance(outcome, RoundEnded):
                return outcome
            if self._stop is not None:
                return self._stop
            if await self._check_between_rounds(link, notices):
                link.send_ready(outcome.round)
                self.log(f"ready for round {outcome.round + 1}; waiting for its world", ROUTINE)
            # The controller times out restarts, and the link reports a dead controller.
            wait = MAX_WAIT

    async def _prepare_round(self) -> None:
        await self._health.check_between_rounds(self.choice)
        if self._warm is not None:
            await self._warm.wait_for_server(scaled(FORK_SERVER_SECS, self.settings.scale))

    async def _check_between_rounds(self, link: JoinLink, notices: NoticeReceiver) -> bool:
        """Prepare for the next round. Return False if the run or the link ends first."""
        check = Deferred.fromCoroutine(self._prepare_round())
        events: list[LinkEvent] = []

        def handle_event(event: LinkEvent) -> None:
            if isinstance(event, Notice):
                notices.handle(event)
                return
            events.append(event)
            if isinstance(event, Abort | LinkEnded):
                check.cancel()

        link.deliver_to(handle_event)
        try:
            await check
        except CancelledError:
            if self._stop is not None or not events:
                raise
            return False
        finally:
            link.keep_events(*events)
        return True

    async def _wait_for_world(self, link: JoinLink, secs: float) -> LinkEvent:
        try:
            return await link.next(secs)
        except defer.TimeoutError:
            # If the controller can quarantine hosts and still responds, this host became a spare after its Accept.
            if not (
                link.has_feature(Feature.DEPARTURE) and await fetch_window_state(self.reactor, *link.peer, self._wrap)
            ):
                raise
        self.log("the world formed without this host; waiting until needed")
        return await link.next(MAX_WAIT)

    async def _run_round(self, link: JoinLink, notices: NoticeReceiver, secs: float) -> Outcome | RoundEnded:
        """Wait up to ``secs`` for a world, then run this host's ranks in it."""
        show = self.console.show_progress if self.shows_progress else None
        waiting = JoinProgress(self.reactor, link, self.log, self.jitter, show, self._wrap)
        try:
            while isinstance(event := await self._wait_for_world(link, secs), Notice):
                notices.handle(event)
        finally:
            waiting.stop()
        if isinstance(event, Abort):
            notices.handle_abort()
            return Outcome(CLEAN, UNNEEDED) if event.reason == UNNEEDED else aborted(event.reason)
        if isinstance(event, LinkEnded):
            return transient(f"the control connection ended before the world formed ({event.how})")
        if not isinstance(event, WorldFormed):
            return transient(f"expected a world assignment, but the controller sent {type(event).__name__}")
        endpoint = self._wrap_rank(create_endpoint(self.reactor, *link.peer, self._limits.connect))
        tunnel = Tunnel(self.reactor, endpoint.connect, self._limits, self.log, used=self._used_ports)
        try:
            return await self._run_workers(link, notices, self._read_assignment(link, event, tunnel))
        except WorldError as error:
            return transient(f"invalid world assignment: {error}")
        except CannotListenError as error:
            return transient(f"cannot open a loopback port for the ranks: {error.socketError}")
        finally:
            # A rank that outlives its round must not reach the controller.
            tunnel.close()

    def _read_assignment(self, link: JoinLink, formed: WorldFormed, tunnel: Tunnel) -> Assignment:
        """Parse the assignment, and open ``tunnel`` if the ranks cannot connect to the controller directly."""
        settings = self.settings
        try:
            assignment = parse_assignment(
                formed,
                devices=len(self.choice.devices),
                controller_address=link.peer if settings.trust is None else tunnel.open(),
                data_path=settings.data_path,
                gpu_ram_share=settings.gpu_ram_share,
            )
        except ValueError as error:
            raise WorldError(error) from None
        group = assignment.group
        if group is None or not group.store_by_agent or settings.own_store:
            return assignment
        tunnel.preamble = partial(link.talk.encode_preamble, assignment.host, group.round)
        return replace(assignment, store_at=tunnel.open())

    def _serve_checks(self, assignment: Assignment, workers: WorkerGroup) -> None:
        """Add the handlers of the requests about the host. They are imported now that the ranks have started."""
        from flodl_tw.agent.evidence.job import LocalJob

        shared = assignment.group.environ if assignment.group else {}
        interface = {"NCCL_SOCKET_IFNAME": assignment.interface} if assignment.interface else {}
        environ = {**interface, **shared, **inheritable_environ(self.environ)}
        gpus = find_rank_gpus(self.choice.devices, self.settings.gpu_view, self.environ)
        job = LocalJob(gpus, environ, has_peers=assignment.num_workers > 1)
        if assignment.relay_hex is not None:
            with suppress(OSError, AttributeError):
                job = replace(job, relay_address=workers.link.transport.getHost().host)
        collector = self._health.collector
        collector.start_round(lambda: replace(job, pids=workers.monitor.pids, errors=dict(workers.rank_errors)))
        workers.count_oom_kills = collector.count_oom_kills
        workers.responder.handlers["changes"] = collector.handle_request
        if job.has_peers:
            from flodl_tw.agent.checks.startup_checks import StartupResponder

            checks = StartupResponder(self.reactor, workers.monitor, self.settings.program, environ)
            workers.responder.handlers |= checks.handlers

    async def _run_workers(
        self, link: JoinLink, notices: NoticeReceiver, assignment: Assignment
    ) -> Outcome | RoundEnded:
        group = assignment.group
        again = f" again, as round {group.round}" if group and group.round else ""
        digest = f"; membership digest {group.receipt}" if group and group.receipt and not self.console.is_quiet else ""
        line = (
            f"the world has formed{again}: {format_count(assignment.world_size, 'rank')} on "
            f"{format_count(assignment.num_workers, 'host')}, this host runs {format_ranks(assignment.ranks)}{digest}"
        )
        self.log(line, "info" if again and assignment.world_size != self._world_size else ROUTINE)
        self._world_size = assignment.world_size
        names = find_overridden_variables(self.environ, assignment, own_store=self.settings.own_store)
        if self.settings.rank_setups:
            names = sorted(names - select_outer_variables(self.environ).keys())
        if names:
            self.log(
                f"overriding or removing inherited environment variables for the ranks: {', '.join(names)}", ROUTINE
            )
        if assignment.group is None:
            self.log("connected to flodl's native controller: torchrun's environment variables will not be set")
        elif assignment.group.heartbeats:
            link.start_heartbeats()
            if not (link.has_lease or self.hooks.has_local_controller):
                self.guardian.start_watchdog(link.silence_secs, get_socket(link.transport))
        if self.settings.own_store and not (assignment.group and assignment.group.rank0_address):
            self.log("the controller did not send rank 0's address; MASTER_ADDR is unchanged")
        self.hooks.handle_assignment(assignment, self.settings)
        register_secrets({**(group.environ if group else {}), **self.environ}, self.settings.program)
        self.sink.retry_failed()
        started = self.reactor.seconds()
        factory = partial(Children, self.reactor, self.guardian, self.sink, self.settings.stop_grace, log=self.log)
        self._workers = WorkerGroup(
            self.reactor,
            self.settings,
            self.choice.devices,
            assignment,
            link,
            factory,
            self._logs,
            self.environ,
            self.log,
            notices,
            self.console.is_quiet,
        )
        try:
            self._workers.start(self._warm)
            self._serve_checks(assignment, self._workers)
            return await self._workers.done
        finally:
            self.guardian.stop_watchdog()
            link.release_ranks()
            self.hooks.handle_output(group.round if group else 0, self._workers.outputs)
            self._workers = None
            self._ran_secs = self.reactor.seconds() - started
