"""A host's part in the startup checks: it listens for its peers and connects to them.

During a stall, Gloo's address is tested only if the ranks use Gloo, so that a debugger or another server in a rank is
not mistaken for it. NCCL can use several interfaces, but only the one that it is predicted to choose first is tested.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from contextlib import suppress
from dataclasses import asdict, dataclass, replace
from errno import EHOSTUNREACH
from functools import partial
from typing import Any, Final

from twisted.internet import error
from twisted.internet.defer import gatherResults
from twisted.internet.protocol import Protocol
from twisted.python.failure import Failure

from flodl_tw.agent.evidence.backend_addresses import is_address_in_use, is_gloo_running, predict_gloo, predict_nccl
from flodl_tw.agent.workers.monitor import RankMonitor
from flodl_tw.core.addresses import classify, is_address
from flodl_tw.core.frames import StackFrame
from flodl_tw.core.wire import startup
from flodl_tw.core.wire.requests import Handler, Request
from flodl_tw.core.wire.startup import Endpoint, Listeners
from flodl_tw.net.connector import create_endpoint, describe_connect_error
from flodl_tw.net.factory import QuietFactory
from flodl_tw.net.interfaces import find_listening_addresses, list_interfaces, read_network_id
from flodl_tw.util.reactor import IReactor
from flodl_tw.util.threads import defer_to_daemon_thread
from flodl_tw.util.timers import PendingCall, after

CONNECT_SECS: Final = 4
"""Long enough for two lost SYN packets."""
LISTEN_SECS: Final = 20
"""Outlasts the controller's timeouts for ``listen`` and ``connect`` together."""


class _CloseImmediately(Protocol):
    def connectionMade(self) -> None:
        assert self.transport is not None
        self.transport.loseConnection()


_FACTORY: Final[Any] = QuietFactory(_CloseImmediately)


@dataclass(eq=False)
class StartupResponder:
    """Handles one round's requests. ``environ`` is the ranks' environment."""

    reactor: IReactor
    monitor: RankMonitor
    environ: Mapping[str, str]

    def __post_init__(self) -> None:
        self._ports: dict[str, Any] = {}
        self._timer: PendingCall | None = None

    @property
    def handlers(self) -> dict[str, Handler]:
        return {"listen": self._listen, "connect": self._connect}

    async def _listen(self, request: Request) -> Mapping[str, object]:
        """Listen where ``request.backend`` would or, without one, where the waiting ranks do."""
        endpoints = {}
        frames = [] if request.backend else await self._read_innermost_frames()
        if all("/torch/distributed/" in frame.file for frame in frames):
            predict = partial(self._predict, request, self.monitor.sessions, frames)
            found = await defer_to_daemon_thread(self.reactor, "interfaces", predict)
            for name, endpoint in found.items():
                with suppress(error.CannotListenError):
                    endpoints[name] = self._open(endpoint) if endpoint.address else endpoint
        return asdict(Listeners(read_network_id(), endpoints))

    async def _connect(self, request: Request) -> Mapping[str, object]:
        """Open and close a connection to a host on another machine, without sending data."""
        address = request.address
        if not is_address(address):
            return {"error": f"{address!r} is not an IP address"}
        if classify(address).loopback or any(interface.address == address for interface in list_interfaces()):
            return {"result": startup.LOCAL}
        try:
            await create_endpoint(self.reactor, address, request.port, CONNECT_SECS).connect(_FACTORY)
        except (error.TimeoutError, error.TCPTimedOutError):
            return {"result": startup.TIMED_OUT}
        except error.ConnectionRefusedError:
            return {"result": startup.REFUSED}
        except error.ConnectError as failure:
            is_unroutable = isinstance(failure, error.NoRouteError) or failure.osError == EHOSTUNREACH
            return (
                {"result": startup.NO_ROUTE} if is_unroutable else {"error": describe_connect_error(Failure(failure))}
            )
        return {"result": startup.CONNECTED}

    def _close(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
        while self._ports:
            self._ports.popitem()[1].stopListening()

    async def _read_innermost_frames(self) -> list[StackFrame]:
        stacks = await gatherResults([self.monitor.get_stack(rank) for rank in self.monitor.ranks])
        # A rank that holds the GIL while it connects has no readable stack.
        return [stack.frames[0] for stack in stacks if stack.frames]

    def _predict(self, request: Request, sessions: Collection[int], frames: list[StackFrame]) -> dict[str, Endpoint]:
        interfaces = list_interfaces()
        listening = find_listening_addresses(sessions)

        def is_in_use(backend: str, endpoint: Endpoint) -> bool:
            if not is_address_in_use(endpoint.address, listening, interfaces):
                return False
            return backend != startup.GLOO or is_gloo_running(frames, sessions)

        endpoints = {}
        is_listening = False
        for backend, predict in ((startup.GLOO, predict_gloo), (startup.NCCL, predict_nccl)):
            if request.backend in ("", backend):
                endpoint = predict(interfaces, self.environ)
                is_listening |= endpoint.address in listening
                # The program may use only one backend, or set the variable itself.
                if request.backend or is_in_use(backend, endpoint):
                    endpoints[backend] = endpoint
        # The test waits for an endpoint from every host, including those whose ranks have already connected.
        for name, address, _ in interfaces:
            if (endpoints or is_listening) and address == request.address:
                endpoints[startup.CONTROL] = Endpoint(name, address)
        return endpoints

    def _open(self, endpoint: Endpoint) -> Endpoint:
        if endpoint.address not in self._ports:
            self._ports[endpoint.address] = self.reactor.listenTCP(0, _FACTORY, 50, endpoint.address)
        if self._timer is not None:
            self._timer.cancel()
        self._timer = after(self.reactor, LISTEN_SECS, self._close)
        return replace(endpoint, port=self._ports[endpoint.address].getHost().port)
