"""Forwarding between two Twisted transports, for TLS, Unix socket clients and reactors without epoll."""

from __future__ import annotations

from twisted.internet import interfaces
from twisted.internet.defer import Deferred
from twisted.internet.protocol import connectionDone
from twisted.logger import Logger
from twisted.python.failure import Failure
from zope.interface import implementer

from flodl_tw.core.close_reasons import ForwardCloseReason
from flodl_tw.core.wire.framing import MAGIC_BYTES
from flodl_tw.forwarding.backends import Backend, format_connect_failure
from flodl_tw.forwarding.channel import ForwardedChannel, ForwardedConnection
from flodl_tw.mux.capacity import Capacity
from flodl_tw.mux.interfaces import IChannel
from flodl_tw.mux.peeker import Peeker
from flodl_tw.net import sockets
from flodl_tw.net.proxy import ProxySide
from flodl_tw.net.transports import SocketErrorMonitor

_log = Logger()


class ForwardSide(ProxySide):
    """One side of a forwarded connection. ``lost_reason`` is the close reason to record if this side fails."""

    other: ForwardSide
    bytes_read = 0
    """Bytes received from this side."""

    def __init__(self, monitor: SocketErrorMonitor, lost_reason: ForwardCloseReason) -> None:
        self.monitor = monitor
        self._lost_reason = lost_reason

    def dataReceived(self, data: bytes) -> None:
        self.bytes_read += len(data)
        if not self.closing:
            self.other.transport.write(data)

    def abort(self, reason: ForwardCloseReason | None = None) -> None:
        """Record the close reason and reset both sides."""
        self.record_close_reason(reason or self._lost_reason)
        super().abort()

    def record_close_reason(self, reason: ForwardCloseReason) -> None:
        """Record the close reason. The first one wins."""
        self.other.record_close_reason(reason)


class ForwardBackendSide(ForwardSide):
    def __init__(self, client: ForwardClientSide, monitor: SocketErrorMonitor, capacity: Capacity) -> None:
        super().__init__(monitor, ForwardCloseReason.BACKEND_LOST)
        self.other = client
        self._capacity = capacity

    def connectionLost(self, reason: Failure = connectionDone) -> None:
        self._capacity.record_close()
        super().connectionLost(reason)


@implementer(IChannel)
class ForwardClientSide(ForwardSide, ForwardedConnection):
    """The client side. It buffers the initial bytes and pauses reading until the backend is connected."""

    def __init__(self, channel: ForwardedChannel, peeker: Peeker, monitor: SocketErrorMonitor) -> None:
        ForwardSide.__init__(self, monitor, ForwardCloseReason.CLIENT_LOST)
        ForwardedConnection.__init__(self, channel, peeker)
        self.other = ForwardBackendSide(self, monitor, channel.mux.capacity)
        self._buffered: list[bytes] | None = []
        self._connecting: Deferred[interfaces.IProtocol] | None = None
        self._close_reason: ForwardCloseReason | None = None

    @property
    def bytes_up(self) -> int:
        return self.bytes_read if self._buffered is None else 0

    @property
    def bytes_down(self) -> int:
        return self.other.bytes_read

    def record_close_reason(self, reason: ForwardCloseReason) -> None:
        self._close_reason = self._close_reason or reason

    def connectionMade(self) -> None:
        self.peeker.mark_identified()
        if self.channel.admit(self):
            self.pauseProducing()
            self._try_next_backend()

    def dataReceived(self, data: bytes) -> None:
        if self._buffered is None:
            super().dataReceived(data)
        else:
            self.bytes_read += len(data)
            self._buffered.append(data)

    def connectionLost(self, reason: Failure = connectionDone) -> None:
        if self._buffered is not None:
            self.closing = True
            if self._connecting is not None:
                self._connecting.cancel()
        super().connectionLost(reason)
        self.channel.record_close(self, self._close_reason or ForwardCloseReason.CLOSED)

    def _try_next_backend(self) -> None:
        backend = next(self.untried, None)
        if backend is None:
            self.abort_no_backend()
            return
        # The attempt holds a descriptor until it fails or the backend side closes.
        self.channel.mux.capacity.record_open()
        self._connecting = attempt = self.channel.connect(backend, self.other)
        callbacks = (self._connected, self._connect_failed)
        attempt.addCallbacks(*callbacks, callbackArgs=(backend,), errbackArgs=(backend,)).addErrback(self._setup_failed)

    def _connected(self, _: object, target: Backend) -> None:
        self.channel.backends.record_success(target)
        backend = self.other
        if self.closing:
            self.abort()
            return
        sockets.tune_backend(backend.transport, self.channel.mux.limits)
        buffered, self._buffered = self._buffered or [], None
        self.register_producers()
        if self.channel.sends_proxy_header:
            backend.transport.write(self.peeker.build_proxy_header())
        backend.transport.writeSequence(buffered)
        if self.bytes_read <= MAGIC_BYTES:
            self.channel.idle.start(self)
        self.resumeProducing()

    def _connect_failed(self, failure: Failure, backend: Backend) -> None:
        self.channel.mux.capacity.record_close()
        # If the client has disconnected, the attempt was cancelled and the backend is not at fault.
        if not self.closing:
            self.channel.backends.record_failure(
                backend, format_connect_failure(failure, self.channel.mux.limits.connect)
            )
            self._try_next_backend()

    def _setup_failed(self, failure: Failure) -> None:
        _log.failure("a forwarded connection could not be set up", failure)
        self.abort()
