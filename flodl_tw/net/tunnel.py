"""A loopback listener that forwards connections to the controller."""

from __future__ import annotations

import socket
from collections.abc import Callable
from typing import Final, cast

from twisted.internet import tcp
from twisted.internet.address import IPv4Address
from twisted.internet.defer import Deferred
from twisted.internet.error import ConnectionAborted
from twisted.internet.interfaces import (
    IAddress,
    IListeningPort,
    IProtocol,
    IProtocolFactory,
    IReactorTCP,
    ISSLTransport,
    ITransport,
)
from twisted.internet.protocol import ServerFactory, connectionDone
from twisted.python.failure import Failure

from flodl_tw.core.addresses import LOOPBACK
from flodl_tw.core.tls import describe_tls_error
from flodl_tw.limits import Limits
from flodl_tw.net import sockets
from flodl_tw.net.connector import describe_connect_error
from flodl_tw.net.factory import QuietFactory
from flodl_tw.net.peer_rank import is_own_client
from flodl_tw.net.proxy import ProxySide
from flodl_tw.net.transports import MonitoredServer, send

Connect = Callable[[IProtocolFactory], Deferred[IProtocol]]
OTHER_USER: Final = (
    "refused a rank connection from another user's process, which this job did not start; if it is a rank in a "
    "container, run it as this user, or set FLODL_TW_MASTER_ADDR=rank0 on every host"
)


class Tunnel(ServerFactory):
    """A loopback listener that forwards each connection to the controller.

    ``preamble`` returns bytes that identify each connection to the controller. ``used`` holds the ports of earlier
    tunnels, which are not reused so that stale ranks cannot connect.
    """

    noisy = False
    is_private = True
    """Whether only this user, root and this process's descendants may connect."""

    def __init__(
        self,
        reactor: IReactorTCP,
        connect: Connect,
        limits: Limits,
        log: Callable[[str], None],
        preamble: Callable[[], bytes] = bytes,
        used: set[int] | None = None,
    ) -> None:
        self.connect = connect
        self.limits = limits
        self.preamble = preamble
        self.outage_secs = 0
        """The length of the network outage that the connections to the controller must survive."""
        self.connections: set[TunnelSide] = set()
        self._reactor = reactor
        self._log = log
        self._last_error = ""
        self._port: IListeningPort | None = None
        self._used = set() if used is None else used

    def open(self, port: int = 0) -> tuple[str, int]:
        """Start listening if necessary and return the address. May raise CannotListenError."""
        if self._port is None:
            self._port = self._listen(port)
            if isinstance(self._port, tcp.Port):
                self._port.transport = MonitoredServer
            self._used.add(_port_number(self._port))
        return LOOPBACK, _port_number(self._port)

    def _listen(self, port: int) -> IListeningPort:
        """Listen on a free loopback port. Avoid ports of earlier rounds, to which leftover ranks may still connect."""
        listening = self._reactor.listenTCP(port, self, backlog=socket.SOMAXCONN, interface=LOOPBACK)
        if port or _port_number(listening) not in self._used:
            return listening
        try:
            # Keep this port bound so that the kernel cannot pick it again.
            return self._listen(port)
        finally:
            listening.stopListening()

    def close(self) -> None:
        """Stop listening and reset all connections."""
        port, self._port = self._port, None
        if port is not None:
            port.stopListening()
        for side in list(self.connections):
            side.abort()

    def buildProtocol(self, addr: IAddress | None) -> LocalSide:
        return LocalSide(self)

    def log_unreachable(self, error: str) -> None:
        self._log_once(f"the tunnel cannot connect to the controller: {error}")

    def admit(self, transport: ITransport) -> bool:
        if not self.is_private or is_own_client(transport):
            return True
        # A closed socket has no known owner.
        if not sockets.has_hung_up(transport):
            self._log_once(OTHER_USER)
        return False

    def _log_once(self, line: str) -> None:
        if line != self._last_error:
            self._last_error = line
            self._log(line)


def _port_number(port: IListeningPort) -> int:
    return cast(IPv4Address, port.getHost()).port


class TunnelSide(ProxySide):
    def __init__(self, tunnel: Tunnel) -> None:
        self.tunnel = tunnel

    def connectionMade(self) -> None:
        self.tunnel.connections.add(self)
        sockets.tune_backend(self.transport, self.tunnel.limits)
        # A rank paused in a debugger can apply backpressure indefinitely.
        sockets.disable_user_timeout(self.transport)

    def dataReceived(self, data: bytes) -> None:
        send(self.other.transport, data)

    def connectionLost(self, reason: Failure = connectionDone) -> None:
        self.tunnel.connections.discard(self)
        super().connectionLost(reason)


class ControllerSide(TunnelSide):
    def connectionMade(self) -> None:
        super().connectionMade()
        sockets.outlast_outages(self.transport, self.tunnel.outage_secs)
        if preamble := self.tunnel.preamble():
            self.transport.write(preamble)

    def connectionLost(self, reason: Failure = connectionDone) -> None:
        error = describe_tls_error(reason.value)
        closed_locally = reason.check(ConnectionAborted) or not self.other.connected
        if error is None and not closed_locally and self._is_handshaking():
            error = "it closed the connection during the TLS handshake; check that it has --tls-cert"
        if error is not None:
            self.tunnel.log_unreachable(error)
        super().connectionLost(reason)

    def _is_handshaking(self) -> bool:
        """Return whether the TLS handshake is incomplete, which ``ssl`` signals with ValueError."""
        if sockets.is_encrypted(self.transport):
            try:
                cast(ISSLTransport, self.transport).getPeerCertificate()
            except ValueError:
                return True
        return False


class LocalSide(TunnelSide):
    """The connection from a local client, paused until the controller side is connected."""

    _connecting: Deferred[None] | None = None

    def connectionMade(self) -> None:
        super().connectionMade()
        self.transport.pauseProducing()
        self.other = ControllerSide(self.tunnel)
        self.other.other = self
        if not self.tunnel.admit(self.transport):
            self.transport.abortConnection()
            return
        factory = QuietFactory(lambda: self.other)
        self._connecting = self.tunnel.connect(factory).addCallbacks(self._on_connected, self._on_connect_failed)

    def connectionLost(self, reason: Failure = connectionDone) -> None:
        super().connectionLost(reason)
        if self._connecting is not None:
            self._connecting.cancel()

    def _on_connected(self, _: object) -> None:
        if not self.connected:
            self.other.transport.abortConnection()
            return
        self.register_producers()
        self.transport.resumeProducing()

    def _on_connect_failed(self, failure: Failure) -> None:
        if self.connected:
            self.tunnel.log_unreachable(describe_connect_error(failure))
            self.transport.abortConnection()
