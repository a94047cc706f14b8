"""A forwarded connection whose sockets are detached from Twisted and served by the splice loop."""

from __future__ import annotations

import errno
import os
import socket
import struct
from typing import Final, cast

from twisted.internet import tcp, unix
from twisted.internet.defer import Deferred
from twisted.internet.epollreactor import EPollReactor
from twisted.internet.interfaces import IProtocol, IReactorFDSet, ITCPTransport, ITransport
from twisted.internet.protocol import Protocol
from twisted.python.failure import Failure
from zope.interface import implementer

from flodl_tw.config.socket_options import tune
from flodl_tw.core.close_reasons import DropReason, ForwardCloseReason
from flodl_tw.core.wire.framing import MAGIC_BYTES
from flodl_tw.forwarding.backends import Backend, format_connect_failure, format_connect_timeout
from flodl_tw.forwarding.channel import ForwardedChannel, ForwardedConnection
from flodl_tw.forwarding.splice_loop import Direction, SpliceLoop, can_splice
from flodl_tw.limits import MAX_PIPES
from flodl_tw.mux.interfaces import IChannel, IChannelContext
from flodl_tw.mux.peeker import Peeker
from flodl_tw.net import sockets
from flodl_tw.util.platform import is_gvisor
from flodl_tw.util.timers import DeadlineQueue

_ZERO_LINGER: Final = struct.pack("ii", 1, 0)
_CONNECT_STARTED: Final = (0, errno.EINPROGRESS)


def is_plain_tcp(transport: ITransport) -> bool:
    """Return whether the transport is an accepted TCP connection without TLS or wrappers."""
    return isinstance(transport, tcp.Server) and not isinstance(transport, unix.Server) and not transport.TLS


def detach_socket(transport: ITransport) -> socket.socket:
    """Detach a TCP or Unix socket from the reactor. Its protocol receives no further events."""
    assert isinstance(transport, tcp.Connection)
    transport.stopReading()
    transport.stopWriting()
    return transport.getHandle()


class SpliceContext:
    """State shared by all spliced connections of a multiplexer."""

    def __init__(self, mux: IChannelContext, reactor: IReactorFDSet) -> None:
        self.loop = SpliceLoop(reactor, min(MAX_PIPES, mux.capacity.max_connections // 32))
        self.connecting: DeadlineQueue[SplicedConnection] = mux.create_deadline_queue(
            mux.limits.connect, SplicedConnection.connect_timed_out
        )
        mux.at_close(self.loop.stop)

    @classmethod
    def for_reactor(cls, mux: IChannelContext, reactor: object) -> SpliceContext | None:
        """Return a context if the reactor uses epoll and splice() is safe, otherwise None."""
        # splice() corrupts data on gVisor releases before 2024, and a sandbox cannot determine its release.
        return cls(mux, reactor) if isinstance(reactor, EPollReactor) and not is_gvisor() and can_splice() else None


@implementer(IChannel)
class SplicedConnection(ForwardedConnection):
    """Connects a client's socket to a backend, and replaces the client's Twisted transport."""

    __slots__ = ("_attempt", "_backend", "_context", "_has_backend_socket", "_head", "_is_closed", "down", "up")

    def __init__(self, channel: ForwardedChannel, peeker: Peeker, context: SpliceContext) -> None:
        super().__init__(channel, peeker)
        self._context = context
        self._backend: Backend | None = None
        """The backend of the connection attempt in progress."""
        self._attempt: Deferred[IProtocol] | None = None
        self._head = b""
        self._has_backend_socket = False
        self._is_closed = False

    @property
    def bytes_up(self) -> int:
        # The initial bytes count only once a backend has accepted them.
        return 0 if self._head else self.up.bytes_read

    @property
    def bytes_down(self) -> int:
        return self.down.bytes_read

    def makeConnection(self, transport: ITransport) -> None:
        self.peeker.mark_identified()

    def dataReceived(self, data: bytes) -> None:
        """Handle the initial bytes. The splice loop reads the rest."""
        if not self.channel.admit(self):
            return
        self.channel.mux.capacity.record_open()
        up = self.up = Direction(self)
        down = self.down = Direction(self)
        up.reverse, down.reverse = down, up
        up.source = down.target = detach_socket(self.peeker.transport)
        self._head = self.peeker.build_proxy_header() + data if self.channel.sends_proxy_header else data
        self.peeker.transport = cast(ITCPTransport, self)
        up.bytes_read = len(data)
        self._try_next_backend()

    def readConnectionLost(self) -> None:
        """Do nothing: the reactor no longer reads this socket."""

    def connectionLost(self, reason: Failure) -> None:
        """Do nothing: ``_close`` triggers this call and has already cleaned up."""

    def loseConnection(self) -> None:
        """Close at shutdown. If data is buffered, keep sending it until the multiplexer aborts the connection."""
        if self._backend is not None or not (self.up.blocked or self.down.blocked):
            self._close(ForwardCloseReason.STOPPED)

    def abortConnection(self) -> None:
        self.abort(ForwardCloseReason.STOPPED)

    def abort(self, reason: ForwardCloseReason) -> None:
        self._close(reason, reset=True)

    def buffer_flushed(self) -> None:
        if self._backend is not None:
            # The initial bytes were sent, so the connection is established.
            self.channel.backends.record_success(self._backend)
            self._backend = None
            self._head = b""
            self._context.connecting.stop(self)
            if self.up.bytes_read <= MAGIC_BYTES:
                self.channel.idle.start(self)

    def finished(self) -> None:
        self._close(ForwardCloseReason.CLOSED)

    def socket_failed(self, direction: Direction, error: int) -> None:
        if direction is self.up:
            self.abort(ForwardCloseReason.CLIENT_LOST)
        elif self._backend is None:
            self.abort(ForwardCloseReason.BACKEND_LOST)
        else:
            self._fail_over(os.strerror(error))

    def connect_timed_out(self) -> None:
        self._fail_over(format_connect_timeout(self.channel.mux.limits.connect))

    def _try_next_backend(self) -> None:
        self._backend = backend = next(self.untried, None)
        if backend is None:
            self.abort_no_backend()
        elif backend.address is not None:
            self._connect(backend.address)
        else:
            # Let Twisted connect to a host name or Unix socket, then detach the socket.
            self._attempt = self.channel.connect(backend, Protocol())
            self._attempt.addCallbacks(self._connected, self._connect_failed)

    def _connect(self, address: tuple[str, int]) -> None:
        family = socket.AF_INET6 if ":" in address[0] else socket.AF_INET
        try:
            backend = socket.socket(family, socket.SOCK_STREAM | socket.SOCK_NONBLOCK)
        except OSError as error:
            self._abort_out_of_resources(error.errno or errno.EMFILE)
            return
        tune(backend, self.channel.mux.limits)
        code = backend.connect_ex(address)
        if code not in _CONNECT_STARTED:
            backend.close()
            if code == errno.EADDRNOTAVAIL:
                self._abort_out_of_resources(code)
            else:
                self._fail_over(os.strerror(code))
            return
        self._context.connecting.start(self)
        self._attach_backend(backend)

    def _abort_out_of_resources(self, code: int) -> None:
        """Abort for lack of descriptors or local ports, without marking the backend as failed."""
        reason = f"no descriptor or local port left to connect to a {self.channel.name} backend ({os.strerror(code)})"
        self.peeker.log_drop(DropReason.BACKEND_UNREACHABLE, reason, warn=True)
        self.abort(ForwardCloseReason.NO_BACKEND)

    def _connected(self, protocol: IProtocol) -> None:
        self._attempt = None
        transport = protocol.transport  # type: ignore[attr-defined]  # it is a Protocol
        sockets.tune_backend(transport, self.channel.mux.limits)
        self._attach_backend(detach_socket(transport))

    def _connect_failed(self, failure: Failure) -> None:
        self._attempt = None
        if not self._is_closed:
            self._fail_over(format_connect_failure(failure, self.channel.mux.limits.connect))

    def _attach_backend(self, backend: socket.socket) -> None:
        self.up.target = self.down.source = backend
        self._has_backend_socket = True
        self._context.loop.watch(self.up)
        self._context.loop.watch(self.down)
        self._context.loop.push(self.up, self._head)

    def _fail_over(self, reason: str) -> None:
        """Try the next backend. Meanwhile the client's data waits in the kernel."""
        self._close_backend()
        self._context.loop.unwatch(self.up)
        if self._backend is not None:
            self.channel.backends.record_failure(self._backend, reason)
        self._try_next_backend()

    def _close_backend(self) -> None:
        self._context.connecting.stop(self)
        if self._attempt is not None:
            self._attempt.cancel()
        if self._has_backend_socket:
            self._has_backend_socket = False
            self._context.loop.close(self.down)

    def _close(self, reason: ForwardCloseReason, *, reset: bool = False) -> None:
        if self._is_closed:
            return
        self._is_closed = True
        if reset:
            for direction in (self.up, self.down) if self._has_backend_socket else (self.up,):
                # SO_LINGER with a zero timeout makes close() send RST instead of FIN.
                direction.source.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, _ZERO_LINGER)
        self._close_backend()
        self._context.loop.close(self.up)
        self.channel.record_close(self, reason)
        self.channel.mux.capacity.record_close()
        self.peeker.connectionLost()
