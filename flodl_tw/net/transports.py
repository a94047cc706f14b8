"""Transport helpers: direct and batched writes, timeout detection, and error detection on paused sockets."""

from __future__ import annotations

import contextlib
import math
import select
import socket
import struct
from collections.abc import Iterable
from typing import Any, Final, Protocol

from twisted.internet import tcp
from twisted.internet.error import ConnectionLost
from twisted.internet.interfaces import (
    IConsumer,
    IFileDescriptor,
    IPushProducer,
    IReactorFDSet,
    IReactorTime,
    IReadDescriptor,
    ITCPTransport,
    ITransport,
)
from twisted.python.failure import Failure
from zope.interface import Attribute, implementer

from flodl_tw.config.socket_options import tune
from flodl_tw.limits import Limits
from flodl_tw.util.platform import is_gvisor

# Linux's struct tcp_info has eight bytes and then 32-bit words; the 12th and 13th are the times since the peer's last
# data and its last ACK, in ms.
_LAST_DATA_RECV_OFFSET: Final = 8 + 11 * 4
_TCP_INFO_BYTES: Final = _LAST_DATA_RECV_OFFSET + 8


class UncleanEof(ConnectionLost):
    """The peer closed its TCP connection without TLS's close_notify, as a killed process does."""


class MonitoredServer(tcp.Server):
    """An accepted connection that records whether it ended by timing out.

    Twisted reports resets and timeouts alike, after closing the socket, so TCP_INFO is read just before the close.
    """

    silent_after_ms: float = math.inf
    went_silent = False
    held = b""
    """Data that waits in a ``WriteBatch``. Any other write, and any close, sends it first."""
    _writing = False

    def is_idle(self) -> bool:
        """Return whether the connection is open and has no buffered writes."""
        is_busy = self._writing or self.held or self.disconnecting
        return not is_busy and bool(self.connected)

    def send_held(self) -> None:
        if self.held:
            data, self.held = self.held, b""
            send(self, data)

    def write(self, data: bytes) -> None:
        self.send_held()
        super().write(data)

    def writeSequence(self, data: Iterable[bytes]) -> None:  # noqa: N802  Twisted's name
        self.write(b"".join(data))

    def loseConnection(self) -> None:
        self.send_held()
        super().loseConnection()

    def loseWriteConnection(self) -> None:
        self.send_held()
        super().loseWriteConnection()

    def abortConnection(self) -> None:
        self.send_held()
        super().abortConnection()

    def startWriting(self) -> None:
        self._writing = True
        super().startWriting()

    def stopWriting(self) -> None:
        self._writing = False
        super().stopWriting()

    def close_without_shutdown(self) -> None:
        """Close the descriptor without shutdown(), because another process shares the socket."""
        self._shouldShutdown = False
        self.loseConnection()

    def connectionLost(self, reason: Failure) -> None:
        if not hasattr(self, "socket"):
            # abortConnection() schedules this call, even if the reactor then closes the connection first.
            return
        with contextlib.suppress(OSError, struct.error):
            info = self.socket.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _TCP_INFO_BYTES)
            quiet_ms = min(struct.unpack_from("@2I", info, _LAST_DATA_RECV_OFFSET))
            # A live peer acknowledges a keepalive probe every keepalive_idle seconds.
            self.went_silent = quiet_ms > self.silent_after_ms
        super().connectionLost(reason)


def send(transport: ITransport, data: bytes) -> None:
    """Write directly to an idle accepted socket, and through ``transport.write`` otherwise.

    ``transport.write`` first registers with the reactor, which costs more than the write itself.
    """
    if isinstance(transport, MonitoredServer) and transport.is_idle():
        try:
            sent = transport.socket.send(data)
        except OSError:
            # The buffer is full or the connection is lost. write() lets the reactor handle both.
            sent = 0
        if sent == len(data):
            return
        data = data[sent:]
    transport.write(data)


class WriteBatch:
    """Sends the first write of a reactor iteration immediately, and the others together at its end.

    In a burst of joins, alternating between Python and the kernel's TCP stack takes a sixth more CPU.
    """

    def __init__(self, clock: IReactorTime) -> None:
        self._clock = clock
        self._transports: list[MonitoredServer] = []

    def send(self, transport: ITransport, data: bytes) -> None:
        if not isinstance(transport, MonitoredServer) or transport.disconnecting:
            transport.write(data)
            return
        transport.held += data
        if not self._transports:
            transport.send_held()
            self._clock.callLater(0, self._flush)
        self._transports.append(transport)

    def _flush(self) -> None:
        transports, self._transports = self._transports, []
        for transport in transports:
            transport.send_held()


def create_transport_class(limits: Limits, *, has_keepalive: bool = False) -> type[tcp.Server]:
    """Return a ``MonitoredServer`` subclass configured with the keepalive limits.

    If the listener ``has_keepalive``, tune the sockets that did not inherit its options: those that systemd queued
    before the controller started, and all of them on gVisor.
    """
    can_inherit = not is_gvisor()

    class Transport(MonitoredServer):
        silent_after_ms = (limits.keepalive_idle + limits.keepalive_interval) * 1000

        def __init__(self, sock: socket.socket, *args: Any) -> None:
            super().__init__(sock, *args)
            if has_keepalive and not (can_inherit and sock.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE)):
                with contextlib.suppress(OSError):
                    tune(sock, limits)

    return Transport


def went_silent(transport: object) -> bool:
    """Return whether a closed connection's peer had stopped responding."""
    # A TLS wrapper delegates the attribute to its underlying transport.
    return bool(getattr(transport, "went_silent", False))


class MonitoredSide(Protocol):
    """One side of a proxied connection, as seen by ``SocketErrorMonitor``."""

    monitored_fd: int | None
    """The monitored descriptor, set by the monitor."""

    @property
    def transport(self) -> ITransport: ...

    def abort(self) -> None: ...


@implementer(IReadDescriptor)
class SocketErrorMonitor:
    """Detects errors on sockets that the reactor is not reading.

    The reactor does not poll a transport that is paused or at EOF, so it would miss a reset.
    This epoll subscribes to no events, because errors are always reported.
    """

    def __init__(self, reactor: IReactorFDSet) -> None:
        self._reactor = reactor
        self._poll = select.epoll()
        self._sides: dict[int, MonitoredSide] = {}
        reactor.addReader(self)

    def add(self, side: MonitoredSide) -> None:
        """Watch one side of a proxied connection for socket errors, if its socket is open."""
        descriptor = side.transport.fileno() if IFileDescriptor.providedBy(side.transport) else -1
        if descriptor < 0 or side.monitored_fd is not None or self._poll.closed:
            return
        side.monitored_fd = descriptor
        self._sides[descriptor] = side
        # Edge-triggered, or a hang-up would keep waking the reactor until a slow peer has read everything.
        self._poll.register(descriptor, select.EPOLLET)

    def remove(self, side: MonitoredSide) -> None:
        descriptor, side.monitored_fd = side.monitored_fd, None
        if descriptor is None or self._sides.pop(descriptor, None) is None:
            return
        # Closing a descriptor has already removed it from the epoll.
        with contextlib.suppress(OSError):
            self._poll.unregister(descriptor)

    def fileno(self) -> int:
        return self._poll.fileno()

    def logPrefix(self) -> str:
        return type(self).__name__

    def doRead(self) -> None:
        for descriptor, event in self._poll.poll(0):
            side = self._sides.get(descriptor)
            # A hang-up without an error is a clean shutdown, and there may still be data to read.
            if side is not None and event & select.EPOLLERR:
                side.abort()

    def stop(self) -> None:
        self._reactor.removeReader(self)
        self._close()

    def connectionLost(self, reason: Failure) -> None:
        """Close on reactor shutdown. ``remove`` may still be called afterwards."""
        self._close()

    def _close(self) -> None:
        self._sides.clear()
        self._poll.close()


class IStream(ITCPTransport, IConsumer, IPushProducer):
    """A stream transport: a TCP or Unix socket, with or without TLS."""

    disconnecting: bool = Attribute("Whether a close has been requested.")
