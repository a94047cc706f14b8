"""The interfaces between the multiplexer, its connections and the channels."""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, Any, Protocol, TypeAlias

from twisted.internet.interfaces import (
    IReactorTime,
    ITransport,
)
from twisted.python.failure import Failure
from zope.interface import Attribute, Interface

from flodl_tw.core.close_reasons import DropReason
from flodl_tw.core.wire.proxy_protocol import ProxyHeader
from flodl_tw.core.wire.refusals import Refusal
from flodl_tw.limits import Limits
from flodl_tw.logs.rate_limit import RateLimitedLog
from flodl_tw.mux.capacity import Capacity
from flodl_tw.mux.pending import PendingConnections
from flodl_tw.util.timers import ConnectionCloser, DeadlineQueue, Item

if TYPE_CHECKING:
    from flodl_tw.net.tls_context import ServerIdentity

AnyPeeker: TypeAlias = Any
"""A ``Peeker``. Importing that class here would create an import cycle."""


class IChannel(Interface):
    """Handles a connection after its first bytes have been routed."""

    def makeConnection(transport: ITransport) -> None:
        """Attach to the transport."""

    def dataReceived(data: bytes) -> None:
        """Handle data. The first call includes the four bytes that selected the channel."""

    def readConnectionLost() -> None:
        """Handle EOF from the peer. The transport is still writable."""

    def connectionLost(reason: Failure) -> None:
        """Release the connection's resources."""


class IChannelFactory(Interface):
    """Creates the handlers of one channel."""

    def buildProtocol(peeker: AnyPeeker) -> IChannel:
        """Return an unconnected handler for the connection."""


class TlsTerminator(Protocol):
    identity: ServerIdentity

    def unwrap(self, peeker: AnyPeeker, head: bytes) -> None:
        """Start TLS on a connection that began with ``head``, and pass the plaintext to the peeker."""

    def check_host_certificate(self, transport: ITransport, host: str) -> Refusal | None:
        """Return a refusal if client certificates are required and the peer has none for ``host``."""


class IChannelContext(Interface):
    """The part of the multiplexer that channel factories may use."""

    clock: IReactorTime = Attribute("The reactor, or a test clock.")
    limits: Limits = Attribute("The network timeouts.")
    capacity: Capacity = Attribute("The file descriptor budget.")
    limited_log: RateLimitedLog = Attribute("The log for messages that peers can trigger.")
    tls: TlsTerminator | None = Attribute("The port's TLS support, or None if it is off.")
    on_channel_full: Callable[[AnyPeeker, str], None] = Attribute("Called when the budget refuses a rank's connection.")

    def is_full() -> bool:
        """Return whether connections that have completed their handshake use the whole file descriptor budget."""

    def create_deadline_queue(seconds: float, expired: Callable[[Item], None]) -> DeadlineQueue[Item]:
        """Create a deadline queue that is cleared when the multiplexer closes."""

    def at_close(callback: Callable[[], None]) -> None:
        """Register a cleanup callback to run at shutdown, after the last connection has closed."""


DivertCallback = Callable[[AnyPeeker, ITransport, bytes], bool]
"""Offers a rank's connection and first bytes to another controller, and returns whether it was taken."""


class Mux(Protocol):
    """The part of the multiplexer that each connection's ``Peeker`` protocol uses."""

    clock: IReactorTime
    limits: Limits
    one_user: bool
    capacity: Capacity
    closer: ConnectionCloser
    close_counts: Counter[DropReason]
    foreign_protocols: Counter[str]
    foreign_peers: deque[str]
    limited_log: RateLimitedLog
    on_drop: Callable[[str, DropReason, str], None]
    on_channel_full: Callable[[AnyPeeker, str], None]
    peek_deadlines: DeadlineQueue[AnyPeeker]
    pending: PendingConnections[AnyPeeker]
    routes: Mapping[bytes, IChannelFactory]
    divert: DivertCallback
    tls: TlsTerminator | None

    def admit_plaintext(self, peeker: AnyPeeker) -> bool: ...
    def add_connection(self, peeker: AnyPeeker) -> None: ...
    def apply_proxy_header(self, peeker: AnyPeeker, header: ProxyHeader) -> None: ...
    def remove_connection(self, peeker: AnyPeeker) -> None: ...
