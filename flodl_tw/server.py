"""The controller as a Twisted service, for ``twistd``, ``flodl-tw run`` and embedding applications."""

from __future__ import annotations

import json
import os
import secrets
import socket
import sys
from collections.abc import Mapping
from functools import partial
from typing import TYPE_CHECKING, Any, Final, Protocol, cast

from twisted.application.service import MultiService, Service
from twisted.internet import tcp
from twisted.internet.defer import Deferred, DeferredList, gatherResults, maybeDeferred
from twisted.internet.interfaces import IAddress, IReactorFDSet, IReactorTime, IStreamServerEndpoint
from twisted.logger import Logger
from twisted.python.failure import Failure

from flodl_tw.channels.join import JoinFactory
from flodl_tw.channels.owner_check import OwnerCheck
from flodl_tw.channels.preamble import PreambleFactory
from flodl_tw.channels.rendezvous import RendezvousFactory
from flodl_tw.channels.store import StoreFactory
from flodl_tw.controller.controller import Controller
from flodl_tw.controller.job_hooks import JobHooks
from flodl_tw.controller.preload import PRELOAD_DELAY_SECS, preload_modules
from flodl_tw.controller.token_watcher import TokenFile, TokenWatcher
from flodl_tw.core.errors import SettingError
from flodl_tw.core.formatting import format_count
from flodl_tw.core.membership.world import World
from flodl_tw.core.run.events import Event, WorldForming
from flodl_tw.core.run.run import RunEnd
from flodl_tw.core.run.settings import AfterRun
from flodl_tw.core.tls import ServerTls
from flodl_tw.core.tokens import SALT_BYTES, format_dashboard_url
from flodl_tw.core.wire.framing import (
    CONTROL_MAGIC,
    DATA_MAGIC,
    HTTP_MAGICS,
    JOIN_MAGIC,
    PREAMBLE_MAGIC,
    RENDEZVOUS_MAGIC,
    STORE_MAGIC,
)
from flodl_tw.logs.event_log import EventLog
from flodl_tw.mux.capacity import Capacity
from flodl_tw.mux.factory import MuxFactory
from flodl_tw.mux.interfaces import DivertCallback, IChannelFactory
from flodl_tw.mux.listener import Listener
from flodl_tw.mux.peeker import internet_address
from flodl_tw.net import sockets
from flodl_tw.settings import ControllerSettings
from flodl_tw.storage.replay_cache import HelloReplayCache
from flodl_tw.storage.run_archive import RunArchive
from flodl_tw.storage.state_dir import get_lock
from flodl_tw.util.io_thread import FileIoExecutor, create_io_executor
from flodl_tw.util.one_shot import OneShot
from flodl_tw.util.timers import PendingCall, after
from flodl_tw.web.access import AccessPolicy, AccessSettings
from flodl_tw.web.factory import StatusFactory

if TYPE_CHECKING:
    from flodl_tw.controller.failover import FailoverService, IRunStore
    from flodl_tw.controller.notify_command import NotifyCommand
    from flodl_tw.forwarding.factory import ForwardFactory
    from flodl_tw.mux.tls import TlsAcceptor
    from flodl_tw.util.reactor import IReactor

FORWARDED_CHANNELS: Final = {"rendezvous": RENDEZVOUS_MAGIC, "data": DATA_MAGIC, "control": CONTROL_MAGIC}
_log = Logger()


def _close_stale_forwards(channel: ForwardFactory, event: Event) -> None:
    """Disconnect the previous round's ranks, so that they cannot reach the new round's upstream server."""
    if isinstance(event.payload, WorldForming) and event.payload.round:
        channel.abort_all()


def _choose_token(settings: ControllerSettings) -> bytes | None:
    if settings.token:
        return settings.token
    if settings.one_user or settings.loopback_needs_token:
        return secrets.token_bytes(SALT_BYTES)
    return None


def _build_access_settings(settings: ControllerSettings) -> AccessSettings:
    advertised = (settings.advertised,) if settings.advertised else ()
    # A job's owner needs no token, because its generated token never leaves the launcher.
    needs_local_token = settings.loopback_needs_token or (settings.one_user and settings.job is None)
    return AccessSettings(
        view_key=settings.view_key,
        job=settings.job,
        own_names=(*settings.own_names, *advertised),
        trusts_sockets=not needs_local_token,
        open_admission=settings.admits_local_users,
        is_proxy=settings.is_proxy,
    )


def _create_tls_acceptor(clock: IReactorTime, settings: ServerTls, disk: FileIoExecutor) -> TlsAcceptor:
    # Imported lazily because OpenSSL is slow to load.
    from flodl_tw.mux.tls import TlsAcceptor

    return TlsAcceptor(clock, settings, disk)


def _create_failover(controller: Controller, settings: ControllerSettings, store: IRunStore | None) -> FailoverService:
    # Imported lazily because most controllers do not need them.
    from flodl_tw.controller.failover import FailoverService
    from flodl_tw.storage.run_store import FileRunStore

    if store is None and settings.state_dir is not None:
        store = FileRunStore(settings.state_dir, settings.port)
    if store is None or not controller.credentialed:
        raise SettingError("--resume-timeout", "", "it needs a token and a state directory", "set both")
    # The run record has its own I/O thread, so that a slow log cannot delay a round.
    return FailoverService(controller, store, create_io_executor(controller.clock))


class Predecessor(Protocol):
    """The controller that ``--drain`` replaces."""

    def is_alive(self) -> bool:
        """Return whether the old controller is still running."""

    def rank_router(self, reactor: IReactorFDSet, controller: Controller) -> DivertCallback:
        """Return a function that hands connections from the old controller's ranks back to that controller."""


class ControllerServer(MultiService):
    """A controller on one port. The first join window opens when it starts listening.

    ``listen`` is an endpoint or a listening socket, which the server then owns. Without a token or open admission in
    ``settings``, only this user and root can join, on this machine. Stopping notifies every host and closes all
    connections within 3 s. It then waits for the command in ``settings.notify``.
    ``settings.after_run`` only decides whether another run follows; use ``when_over`` to stop the server after a run.

    A socket from ``net.sockets.listen`` has keepalive and ``TCP_USER_TIMEOUT`` enabled. Endpoints differ as follows:

    - With a TCP endpoint, an unreachable host can be reported as a connection reset.
    - With a Unix endpoint, only this user and root count as the owner, and ranks are directed to 127.0.0.1:29500.
    - An SSL endpoint accepts only TLS. Use ``settings.tls`` to accept plaintext too.
    """

    def __init__(
        self,
        reactor: IReactorTime,
        settings: ControllerSettings,
        listen: socket.socket | IStreamServerEndpoint,
        *,
        token_file: TokenFile | None = None,
        predecessor: Predecessor | None = None,
        run_store: IRunStore | None = None,
        hooks: JobHooks | None = None,
    ) -> None:
        super().__init__()
        self._reactor = reactor
        self._settings = settings
        token = _choose_token(settings)
        rearm = settings.after_run is AfterRun.REARM
        self.controller = Controller(reactor, settings.run, token=token, rearm=rearm, hooks=hooks)
        self.disk = create_io_executor(reactor)
        self._preload_timer: PendingCall | None = None

        tls = None if settings.tls is None else _create_tls_acceptor(reactor, settings.tls, self.disk)
        can_resume = bool(settings.run.rounds.resume_secs)
        self._failover = _create_failover(self.controller, settings, run_store) if can_resume else None
        self._token = None if token_file is None else TokenWatcher(reactor, self.controller, *token_file, self.disk)
        log_path = settings.event_log
        self.event_log = None if log_path is None else EventLog(log_path, self.controller.journal, self.disk)
        self.past_runs = self._create_archive(predecessor)
        self.notify_command = self._create_notify_command(hooks or JobHooks())

        self.capacity = Capacity.from_descriptor_limit(reactor, sockets.get_descriptor_limit())
        self._forwarded: list[ForwardFactory] = []
        self._replay_cache = HelloReplayCache(settings.said_hellos, self.disk)
        self.front = self._create_mux(tls, predecessor)

        self._files = MultiService()
        self._files.setServiceParent(self)
        self._add_file_services(tls)

        self._listener = Listener(reactor, listen, self.front, self._wait_for_forwards)
        self._listener.setServiceParent(self)
        if tls is not None:
            self.front.at_close(tls.close)

        if settings.run.coordinator is not None:
            # Imported here because process supervision slows the start of a controller that does not need it.
            from flodl_tw.coordinator.service import CoordinatorService

            coordinator = CoordinatorService(
                cast("IReactor", reactor), settings.run.coordinator, self.controller, self._forwarded
            )
            coordinator.setServiceParent(self)

        self._address: IAddress | None = None
        self._bound: OneShot[IAddress] = OneShot()
        self.replaced = False
        """Whether another controller has taken over the port."""

    @property
    def port(self) -> int:
        """The listening TCP port. Raises RuntimeError if there is none."""
        address = internet_address(self._address)
        if address is None:
            raise RuntimeError("the controller is not listening on a TCP port: wait for when_listening()")
        return address[1]

    def join_endpoint(self) -> str | None:
        """Return the address that hosts connect to, for display, or None if not listening on TCP."""
        address = internet_address(self._address)
        return None if address is None else self._settings.join_endpoint(*address)

    def dashboard_url(self) -> str | None:
        """Return the dashboard's link, whose key allows reading the status, or None if not listening on TCP."""
        endpoint = self.join_endpoint()
        if endpoint is None:
            return None
        return format_dashboard_url(endpoint, self._settings.view_key, tls=self._settings.tls is not None)

    def state(self) -> dict[str, Any]:
        """Return the state of the current run, as in ``/state.json``."""
        state: dict[str, Any] = json.loads(self.controller.state_json())
        return state

    def when_listening(self) -> Deferred[IAddress]:
        """Fire with the listening address, or fail if the port cannot be opened."""
        return self._bound.wait()

    def when_formed(self) -> Deferred[World]:
        """Fire with the current round's world, or fail with ``NoWorldError`` if the run ends first."""
        return self.controller.when_formed()

    def when_over(self) -> Deferred[RunEnd]:
        """Fire with the run's result once every host has left or the server has stopped."""
        return self.controller.when_over()

    def restart(self, reason: str) -> None:
        """End the current round and start another. Raise RuntimeError if the run cannot restart."""
        run = self.controller.run
        blocker = run.restart_blocker()
        if blocker is not None:
            raise RuntimeError(blocker)
        run.restart(reason, "this process")

    def reload(self) -> None:
        """Reopen the event log and reread the token file."""
        if self.event_log is not None:
            self.disk.submit(self.event_log.path, self.event_log.reopen)
        if self._token is not None:
            self._token.reload()

    # Port handover

    def why_keep_port(self) -> str | None:
        """Return the reason why passing the port to a new controller would disrupt hosts, or None if it is safe."""
        run = self.controller.run
        if run.is_open and run.links:
            return f"{format_count(len(run.links), 'host')} in its open join window would be disconnected"
        tunnelled = sum(run.links[member].is_tunnelled for member in run.links)
        if tunnelled:
            return f"the ranks of {format_count(tunnelled, 'host')} behind flodl-tw tunnel cannot be handed over"
        return None

    def listener(self) -> int:
        """Return the descriptor of the listening socket."""
        assert isinstance(self._listener.port, tcp.Port)
        return self._listener.port.fileno()

    def give_up_port(self) -> None:
        """Stop listening. The current run continues, but no other follows it."""
        self.replaced = True
        self._listener.close_port()
        self.controller.disable_rearm()

    def startService(self) -> None:
        """Open the port, then start the application's child services. Raise RuntimeError on a second start."""
        if self._listener.opening is not None:
            raise RuntimeError("a ControllerServer can only be started once: create a new one")
        super().startService()
        assert self._listener.opening is not None
        self._listener.opening.addCallbacks(self._on_listening, self._on_listen_failed)

    def stopService(self) -> Deferred[None]:
        # MultiService would stop all children at once, but closing connections still produces events to write.
        Service.stopService(self)
        return Deferred.fromCoroutine(self._stop())

    # Construction

    def _create_archive(self, predecessor: Predecessor | None) -> RunArchive | None:
        settings = self._settings
        if settings.history is None:
            return None
        is_draining = predecessor.is_alive if predecessor else lambda: True
        is_job = settings.job is not None
        return RunArchive(
            self.controller, settings.history, settings.drained_run, self.disk, is_draining, is_job=is_job
        )

    def _create_notify_command(self, hooks: JobHooks) -> NotifyCommand | None:
        settings = self._settings
        if not settings.notify:
            return None
        # Imported here because process supervision slows the start of a controller that does not need it.
        from flodl_tw.controller.notify_command import NotifyCommand

        reactor = cast("IReactor", self._reactor)
        command = NotifyCommand(
            reactor, settings.notify, os.environ, settings.state_dir, hooks.show_warning, self._when_written
        )
        self.controller.on_notification = command.send
        return command

    def _when_written(self) -> Deferred[None]:
        """Fire after the file I/O that is queued now."""
        written: Deferred[None] = Deferred()
        self.disk.submit(self._settings.history, lambda: None, written.callback)
        return written

    def _create_mux(self, tls: TlsAcceptor | None, predecessor: Predecessor | None) -> MuxFactory:
        settings = self._settings
        return MuxFactory(
            self._reactor,
            settings.limits,
            self._build_routes,
            max_pending=settings.max_pending,
            max_pending_per_host=settings.max_pending_per_host,
            capacity=self.capacity,
            one_user=settings.one_user,
            proxies=settings.proxies,
            tls=tls,
            tls_required=settings.tls is not None and settings.tls.required,
            divert=predecessor.rank_router(IReactorFDSet(self._reactor), self.controller) if predecessor else None,
        )

    def _build_routes(self, mux: MuxFactory) -> Mapping[bytes, IChannelFactory]:
        """Map the first bytes of a connection to its channel factory."""
        settings = self._settings
        controller = self.controller
        access = AccessPolicy(controller, _build_access_settings(settings))
        self._status = StatusFactory(mux, controller, access, self.join_endpoint, self.past_runs)

        owners = OwnerCheck(
            settings.job is not None, settings.open_admission, settings.admits_local_users, settings.machine_token
        )
        join_factory = JoinFactory
        if self._failover is not None:
            from flodl_tw.channels.resume import ResumeFactory

            join_factory = ResumeFactory
        routes: dict[bytes, IChannelFactory] = {
            PREAMBLE_MAGIC: PreambleFactory(controller),
            JOIN_MAGIC: join_factory(mux, controller, self._replay_cache, owners, settings.view_key),
            **dict.fromkeys(HTTP_MAGICS, self._status),
        }
        if settings.native_rendezvous:
            routes[RENDEZVOUS_MAGIC] = RendezvousFactory(mux, controller)
        if settings.run.store is not None:
            routes[STORE_MAGIC] = StoreFactory(mux, controller, admits_local_users=settings.admits_local_users)

        # A coordinator's port is known only once it runs.
        backends = settings.backends if settings.run.coordinator is None else dict.fromkeys(FORWARDED_CHANNELS, ())
        if not backends:
            return routes
        from flodl_tw.forwarding.factory import ForwardFactory
        from flodl_tw.forwarding.splice_proxy import SpliceContext

        splice_context = SpliceContext.for_reactor(mux, self._reactor)
        for name, endpoints in backends.items():
            sends_proxy_header = name in settings.introduced
            channel = ForwardFactory(
                mux,
                IReactorFDSet(self._reactor),
                name,
                endpoints,
                splice_context,
                settings.forwards,
                sends_proxy_header=sends_proxy_header,
            )
            controller.journal.listen(partial(_close_stale_forwards, channel))
            self._forwarded.append(channel)
            routes[FORWARDED_CHANNELS[name]] = channel
        return routes

    def _add_file_services(self, tls: TlsAcceptor | None) -> None:
        # Services stop in reverse order: the I/O thread finishes its writes before the files close.
        # The archive queues its last writes before that, so that a hung disk cannot block the exit.
        watcher = tls.watcher if tls else None
        for service in (
            self.event_log,
            self._replay_cache,
            self.disk,
            self.past_runs,
            self._token,
            self._failover,
            watcher,
        ):
            if service is not None:
                service.setServiceParent(self._files)

        if self._settings.said_hellos is None:
            return
        state_dir = self._settings.said_hellos.parent
        if get_lock(state_dir) is not None:
            from flodl_tw.storage.state_watcher import StateDirWatcher

            has_history = self._settings.history is not None
            StateDirWatcher(self._reactor, self.disk, state_dir, has_history=has_history).setServiceParent(self._files)

    # Startup and shutdown

    def _on_listening(self, address: IAddress) -> None:
        self._address = address
        self.controller.start()
        self._bound.fire(self._address)
        # Load the web server later, so that it does not delay the when_listening() callbacks.
        # It must still precede a job's ranks. On a slow file server, a job that cannot answer yet looks absent to other
        # commands, and `abort` would then choose another job.
        after(self._reactor, 0, self._status.warm_up)
        self._preload_timer = after(self._reactor, PRELOAD_DELAY_SECS, self.disk.submit, sys.prefix, preload_modules)

    def _on_listen_failed(self, failure: Failure) -> None:
        _log.failure("the controller cannot listen", failure)
        self.controller.stop(f"the controller cannot listen: {failure.getErrorMessage()}")
        self._bound.fire(failure)
        # The caller may never stop a server that failed to listen.
        self.front.close_all()
        self._files.stopService()

    async def _stop(self) -> None:
        others = [child for child in self if child not in (self._listener, self._files)]
        stopping = DeferredList([maybeDeferred(child.stopService) for child in reversed(others)])
        # Send the aborts before the connections close.
        self.controller.stop()
        if self._failover is not None:
            await self._failover.flush()
        await self._status.close()
        await self._listener.stopService()
        if self._preload_timer is not None:
            self._preload_timer.cancel()
        await stopping
        await self._files.stopService()
        # A launcher has yet to send its job's last notification.
        if self.notify_command is not None and not self._settings.run.is_job:
            await self.notify_command.close()

    async def _wait_for_forwards(self) -> None:
        """Wait up to the configured grace period for forwarded connections to close."""
        secs = self._settings.forwards.grace_secs
        if secs and any(channel.open_count for channel in self._forwarded):
            _log.info("waiting up to {secs} s for forwarded connections to close before stopping", secs=secs)
            empty = gatherResults([channel.when_empty() for channel in self._forwarded], consumeErrors=True)
            await empty.addTimeout(secs, self._reactor, lambda result, seconds: None)
