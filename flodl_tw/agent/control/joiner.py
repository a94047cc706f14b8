"""Connects to the controller and asks it to admit this host.

The tests are in ``tests/unit/agent/test_agent.py``.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from typing import Final, NamedTuple

from twisted.internet import defer
from twisted.internet.protocol import Factory
from twisted.internet.task import deferLater

from flodl_tw.agent.console import ROUTINE, Console, Log
from flodl_tw.agent.control.join_status import fetch_window_state
from flodl_tw.agent.control.link import JoinLink, LinkEnded, LinkEvent
from flodl_tw.agent.gpu.devices import DeviceSelection
from flodl_tw.agent.hooks import AgentHooks, UnusableEndpointError
from flodl_tw.agent.outcome import Outcome, closed_silently, permanent, rejected, transient
from flodl_tw.agent.settings import AgentSettings
from flodl_tw.agent.workers.guarded_process import GuardedProcess
from flodl_tw.agent.workers.model_signature import PROBE_SECS, query_signature
from flodl_tw.agent.workers.spawn import Guardian
from flodl_tw.core.addresses import DEFAULT_PORT, FDL_PORT, classify
from flodl_tw.core.environ import inheritable_environ
from flodl_tw.core.tokens import ReloadableToken
from flodl_tw.core.wire.framing import ZERO_KEY
from flodl_tw.core.wire.join_policy import MAX_SILENT_CLOSES, REPLACEMENT_RETRY_SECS, REPLY_SECS
from flodl_tw.core.wire.messages import Accept, Hello, Reject
from flodl_tw.core.wire.negotiation import JoinOptions
from flodl_tw.core.wire.refusals import RefusalCode, read_refusal_code
from flodl_tw.limits import Limits, scaled
from flodl_tw.net import sockets
from flodl_tw.net.connector import (
    ATTEMPTS,
    PAUSE_SECS,
    SUSPENDED_HINT,
    ConnectFailedError,
    Connector,
    create_tls_wrapper,
    is_loopback_host,
)
from flodl_tw.net.factory import QuietFactory
from flodl_tw.net.peer_uid import check_server
from flodl_tw.net.resolver import ThreadResolver
from flodl_tw.util.reactor import IReactor
from flodl_tw.util.timers import PendingCall, after

MIN_DELAY: Final = 5.0
"""The shortest delay before a retry under ``--persist``, in seconds."""
LATE_REPLY_SECS: Final = 2
SLOW_CONNECT_SECS: Final = 10.0
"""A quiet console omits connection errors for this long, because the nodes of a job start in any order."""
CONNECT_HINT: Final = (
    f"check that the controller is running on that port (default {DEFAULT_PORT}; flodl uses {FDL_PORT})"
)
ENDPOINT_HINT: Final = "check that the launcher or controller at that endpoint has started"
NO_REPLY_HINT: Final = (
    "in a row without a reply, and ignores status requests. If flodl-tw controller uses --tls-required, pass "
    "--tls-pin or --tls-ca. Otherwise check the address, and that any proxy forwards raw TCP"
)
NO_TLS_HINT: Final = "in a row during the TLS handshake: check that the controller has --tls-cert"


class OtherOwnerError(UnusableEndpointError):
    """The endpoint's server could read this host's output, and run code in its ranks."""


class Admission(NamedTuple):
    link: JoinLink
    accept: Accept


def no_reply(settings: AgentSettings) -> Outcome:
    host, _ = settings.controller
    hint = f"; {SUSPENDED_HINT}" if is_loopback_host(host) else ""
    return transient(f"{settings.endpoint} is connected but did not reply in time{hint}")


def _describe_wait(code: str, secs: int) -> str:
    if code == RefusalCode.DUPLICATE_HOST.value:
        return f"another host has this name; waiting up to {secs} s in case it is leaving"
    # The controller ends the other waits as soon as every member has answered its roll call.
    if code == RefusalCode.DUPLICATE_NODE_RANK.value:
        return "another host has this node rank; waiting while the controller checks whether it is leaving"
    return "the run has no place for this host; waiting while the controller checks whether a member is leaving"


@dataclass(eq=False)
class Joiner:
    """Joins the runs of one agent. ``on_settings`` receives the settings with which a hook answers a refusal."""

    reactor: IReactor
    settings: AgentSettings
    environ: Mapping[str, str]
    guardian: Guardian
    console: Console
    log: Log
    hooks: AgentHooks
    jitter: Callable[[], float]
    resolver: ThreadResolver
    on_settings: Callable[[AgentSettings], None]
    on_waiting: Callable[[JoinLink], None]
    """Called with each refused link while this host waits for another to leave."""

    def __post_init__(self) -> None:
        self._limits = Limits.at(self.settings.scale)
        self.wrap = create_tls_wrapper(self.settings.trust, self.settings.controller[0])
        self._token = ReloadableToken(self.settings.token, self.settings.read_token)
        self._connector = Connector(
            self.reactor,
            *self.settings.controller,
            attempts=scaled(ATTEMPTS, self.settings.scale),
            connect_secs=self._limits.connect,
            log=self.log,
            jitter=self.jitter,
            resolver=self.resolver,
            wrap=self.wrap,
            timeout=self.settings.connect_timeout,
            on_resolved=self.hooks.prepare_connection,
        )
        self._has_logged_occupied = False
        self._other_run = ""
        """The run that has refused this host as another job's. The controller relies on the host to remember it."""

    async def join(self, choice: DeviceSelection, max_hellos: int) -> Admission | Outcome:
        """Offer these devices. Return the accepted link, which the caller must shut down, or why there is none."""
        self._has_logged_occupied = False
        link: JoinLink | None = None
        try:
            link, reply = await self._join_when_there_is_room(choice, max_hellos)
            while isinstance(reply, Reject) and (retry := await self.hooks.handle_refusal(reply.reason, self.settings)):
                link.close()
                self.settings = retry
                self.on_settings(retry)
                if link.talk.controller_options.imports:
                    self.on_waiting(link)
                link, reply = await self._join_when_there_is_room(choice, max_hellos)
            if not isinstance(reply, Accept):
                return await self._diagnose_join_failure(link, reply)
            admission = Admission(link, reply)
            link = None
            return admission
        except ConnectFailedError as error:
            return transient(f"{error}: {ENDPOINT_HINT if self.settings.nnodes else CONNECT_HINT}")
        except OtherOwnerError as error:
            return permanent(f"{self.settings.endpoint} {error}")
        except UnusableEndpointError as error:
            return transient(f"{self.settings.endpoint} {error}")
        except defer.TimeoutError:
            return no_reply(self.settings)
        finally:
            if link is not None:
                await link.shut_down(is_urgent=True)

    async def report_unhealthy(self, libtorch: str, reason: str) -> None:
        """Report why this host is unhealthy, in a join request that the controller will refuse."""
        hello = self.settings.hello((), libtorch)
        factory = QuietFactory(lambda: JoinLink(self.reactor, self._limits, hello, self._choose_token()))
        connector = replace(self._connector, timeout=0, log=lambda line: None)
        with suppress(ConnectFailedError, UnusableEndpointError, defer.TimeoutError):
            link: JoinLink = await (self._connector if self.hooks.is_awaited else connector).connect(factory)
            self._check_owner(link)
            try:
                link.send_hello(JoinOptions(unhealthy=reason))
                await link.next(self._limits.connect)
            finally:
                link.close()

    async def _join_when_there_is_room(self, choice: DeviceSelection, max_hellos: int) -> tuple[JoinLink, LinkEvent]:
        """Join the run. If another host may be leaving, retry for the time that the controller's refusal specifies."""
        refused_at = None
        max_secs = 0
        while True:
            link, reply = await self._send_hello(choice, max_hellos)
            self._other_run = link.talk.controller_options.other_run or self._other_run
            secs = link.talk.controller_options.retry_secs if isinstance(reply, Reject) else 0
            # The time grows if the controller finds that a member is unreachable.
            max_secs = max(max_secs, secs)
            if not secs or (refused_at is not None and self.reactor.seconds() >= refused_at + max_secs):
                return link, reply
            link.close()
            self.on_waiting(link)
            if refused_at is None:
                refused_at = self.reactor.seconds()
            if isinstance(reply, Reject) and not self._has_logged_occupied:
                self._has_logged_occupied = True
                code = read_refusal_code(reply.reason)
                if not self.hooks.explain_wait(code, secs, self.settings):
                    self.log(_describe_wait(code, secs))
            await deferLater(self.reactor, REPLACEMENT_RETRY_SECS)

    async def _send_hello(self, choice: DeviceSelection, max_hellos: int) -> tuple[JoinLink, LinkEvent]:
        """Send a hello and return the link and the reply. Retry if the peer closes without replying."""
        hello = self.settings.hello(choice.devices, choice.libtorch)
        if self.settings.is_trainer and hello.model_sig is None:
            hello = replace(hello, model_sig=await self._probe_model())
        factory = QuietFactory(partial(self._create_link, hello))
        for attempt in range(max_hellos):
            if attempt:
                self.hooks.handle_ignored_hello()
                self.log(f"{self.settings.endpoint} closed the connection during the handshake; retrying", ROUTINE)
                # A persistent agent waits longer, because the controller may be restarting behind a proxy.
                pause = MIN_DELAY if self.settings.persist else PAUSE_SECS
                await deferLater(self.reactor, pause * (0.5 + self.jitter()))
            link = await self._connect(factory)
            self._check_owner(link)
            link.send_hello(self._create_options(link))
            try:
                reply = await self._wait_for_reply(link)
            except BaseException:
                link.close()
                raise
            if not isinstance(reply, LinkEnded) or reply.fault or reply.unknown:
                break
        return link, reply

    def _create_options(self, link: JoinLink) -> JoinOptions:
        options = replace(self.settings.join_options, other_run=self._other_run)
        if not sockets.can_detect_outages(link.transport):
            return options
        source = link.transport.getHost()
        address, _, _ = classify(source.host).text.partition("%")
        return replace(options, survives_outages=True, source_address=address, source_port=source.port)

    def _check_owner(self, link: JoinLink) -> None:
        """Close the link and raise OtherOwnerError if its controller is on this machine, and may not be the user's."""
        sock = sockets.get_tcp_socket(link.transport)
        is_verified = self._token.token is not None or self.settings.trust is not None
        if sock is None or is_verified:
            return
        if problem := check_server(sock, has_token=link.talk.join_key != ZERO_KEY):
            link.close()
            raise OtherOwnerError(problem)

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

    def _choose_token(self) -> bytes | None:
        return self.hooks.choose_token(self._token.get(self.log))

    def _create_link(self, hello: Hello) -> JoinLink:
        token = self._choose_token()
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
        if await fetch_window_state(self.reactor, *link.peer, self.wrap) is None:
            if server := await self._identify_server(link):
                raise UnusableEndpointError(server)
            foreign = NO_REPLY_HINT if self.settings.trust is None else NO_TLS_HINT
            return transient(f"{self.settings.endpoint} closed {MAX_SILENT_CLOSES} connections {foreign}")
        if explanation := await self.hooks.explain_refused_token(link.peer):
            return permanent(f"{self.settings.endpoint} {explanation}")
        waits = self.settings.persist and self._token.read is not None
        return closed_silently(self.settings.endpoint, has_token=self._token.token is not None, awaits_token=waits)
