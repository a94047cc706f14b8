"""The multiplexer, which routes each connection by its first four bytes (the magic).

A ``Peeker`` reads them, remains the transport's protocol and passes every byte, including the magic, to the channel.
Authentication is left to the channel.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Callable, Mapping

from twisted.internet.defer import Deferred
from twisted.internet.interfaces import IAddress, IListeningPort, IReactorTime
from twisted.internet.protocol import ServerFactory
from twisted.logger import Logger
from zope.interface import implementer

from flodl_tw.core.addresses import LOOPBACK, classify
from flodl_tw.core.close_reasons import DropReason
from flodl_tw.core.wire.proxy_protocol import UNKNOWN, Network, ProxyHeader, is_in_networks
from flodl_tw.limits import MAX_WARNED_ADDRESSES, SHUTDOWN_SECS, Limits
from flodl_tw.logs.rate_limit import RateLimitedLog
from flodl_tw.mux.capacity import Capacity
from flodl_tw.mux.interfaces import DivertCallback, IChannelContext, IChannelFactory, TlsTerminator
from flodl_tw.mux.peeker import Peeker, internet_address
from flodl_tw.mux.pending import PendingConnections
from flodl_tw.util.timers import ConnectionCloser, DeadlineQueue, Item, PendingCall, after

_log = Logger()


@implementer(IChannelContext)
class MuxFactory(ServerFactory):
    """Builds a peeker for each connection, and limits the number that are pending (awaiting a handshake).

    ``make_routes`` is called once with this factory, and maps each magic to a channel factory.
    ``one_user`` restricts rank channels to this user's processes. Peers in ``proxies`` must send a PROXY header.
    ``tls_required`` refuses plaintext from other machines. ``close_counts`` counts unsuccessful connections by reason.
    """

    noisy = False

    def __init__(
        self,
        clock: IReactorTime,
        limits: Limits,
        make_routes: Callable[[MuxFactory], Mapping[bytes, IChannelFactory]] = lambda mux: {},
        *,
        max_pending: int = 4096,
        max_pending_per_host: int = 1024,
        capacity: Capacity | None = None,
        one_user: bool = False,
        proxies: tuple[Network, ...] = (),
        tls: TlsTerminator | None = None,
        tls_required: bool = False,
        divert: DivertCallback | None = None,
    ) -> None:
        self.clock = clock
        self.limits = limits
        self.one_user = one_user
        self._proxies = proxies
        self.tls = tls
        self._tls_required = tls_required
        self.closer = ConnectionCloser(clock)
        self.pending: PendingConnections[Peeker] = PendingConnections(clock.seconds, max_pending, max_pending_per_host)
        self.capacity = capacity or Capacity(clock, 1 << 20)
        self.close_counts: Counter[DropReason] = Counter()
        self.foreign_protocols: Counter[str] = Counter()
        """Connection counts by unsupported protocol."""
        self.foreign_peers: deque[str] = deque(maxlen=3)
        """The latest addresses that used an unsupported protocol."""
        self.divert: DivertCallback = divert or (lambda peeker, transport, head: False)
        self._close_callbacks: list[Callable[[], None]] = []
        self.on_drop: Callable[[str, DropReason, str], None] = lambda address, code, reason: None
        self.on_channel_full: Callable[[Peeker, str], None] = lambda peeker, reason: None
        self.limited_log = RateLimitedLog(clock)
        self.at_close(self.limited_log.clear)
        self.peek_deadlines: DeadlineQueue[Peeker] = self.create_deadline_queue(limits.peek, self._peek_expired)
        self._headers: DeadlineQueue[Peeker] = self.create_deadline_queue(limits.proxy_header, self._header_expired)
        self._connections: set[Peeker] = set()
        self._warned = {UNKNOWN[0]}
        self._closing: Deferred[None] | None = None
        self._abort_timer: PendingCall | None = None
        self.routes = make_routes(self)

    def __len__(self) -> int:
        return len(self._connections)

    def is_full(self) -> bool:
        # Pending connections may be a stranger's, and are evicted to make room.
        return self.capacity.is_full and not self.pending

    def buildProtocol(self, addr: IAddress | None) -> Peeker:
        """Build the protocol that routes a new connection by its first bytes. A non-TCP address counts as loopback."""
        peer = internet_address(addr)
        if peer is None:
            return Peeker(self, classify(LOOPBACK), None)
        proxied = bool(self._proxies) and is_in_networks(peer[0], self._proxies)
        return Peeker(self, classify(peer[0]), peer[1], proxied=proxied)

    def create_deadline_queue(self, seconds: float, expired: Callable[[Item], None]) -> DeadlineQueue[Item]:
        queue = DeadlineQueue(self.clock, seconds, expired)
        self.at_close(queue.clear)
        return queue

    def at_close(self, callback: Callable[[], None]) -> None:
        self._close_callbacks.append(callback)

    def attach_port(self, port: IListeningPort) -> None:
        self.capacity.attach_port(port, self._evict_pending)

    def add_connection(self, peeker: Peeker) -> None:
        self._connections.add(peeker)
        self.capacity.record_open()
        if self._closing is not None:
            peeker.transport.abortConnection()
            return
        if peeker.proxied:
            self._headers.start(peeker)
            self._add_pending(peeker)
        else:
            self._await_magic(peeker)

    def apply_proxy_header(self, peeker: Peeker, header: ProxyHeader) -> None:
        """Adopt the client address from a PROXY header, if it has one. That address's limits apply from now on."""
        self._headers.stop(peeker)
        self.pending.remove(peeker)
        if header.source is not None:
            address = classify(header.source[0])
            peeker.target = header.target
            # A loopback client of a remote proxy is not local to this machine.
            if not address.loopback or peeker.from_loopback:
                peeker.address, peeker.port = address, header.source[1]
        self._await_magic(peeker)

    def _await_magic(self, peeker: Peeker) -> None:
        if self.tls is None and not peeker.address.private:
            self._warn_public(peeker)
        self.peek_deadlines.start(peeker)
        self._add_pending(peeker)

    def _add_pending(self, peeker: Peeker) -> None:
        evicted = self.pending.add(peeker)
        if evicted is not None:
            evicted.drop(DropReason.EVICTED, "too many connections are awaiting a handshake")

    def admit_plaintext(self, peeker: Peeker) -> bool:
        """Return whether a plaintext connection is allowed on a TLS-enabled port, and drop it if not."""
        if self._tls_required and not peeker.from_loopback:
            reason = "plaintext is refused with --tls-required: connect with --tls-ca or --tls-pin, or through a tunnel"
            peeker.drop(DropReason.PLAINTEXT, reason)
            return False
        if not peeker.address.private:
            self._warn_public(peeker)
        return True

    def remove_connection(self, peeker: Peeker) -> None:
        self._connections.discard(peeker)
        self._headers.stop(peeker)
        self.peek_deadlines.stop(peeker)
        self.closer.closed(peeker.transport)
        if self.pending.remove(peeker) and not peeker.has_channel:
            peeker.count_close(DropReason.BEFORE_CHANNEL)
        if self._closing is not None and not self._connections:
            self._finish_closing(self._closing)
        self.capacity.release(peeker)
        self.capacity.record_close()

    def close_all(self) -> Deferred[None]:
        """Reset pending connections, then flush and close the rest. The result fires within ``SHUTDOWN_SECS``."""
        closing = self._closing = Deferred()
        self.capacity.detach_port()
        self._abort_timer = after(self.clock, SHUTDOWN_SECS, self._abort_all)
        for peeker in self.pending:
            peeker.transport.abortConnection()
        for peeker in list(self._connections):
            peeker.transport.loseConnection()
        if not self._connections:
            self._finish_closing(closing)
        return closing

    def _finish_closing(self, closing: Deferred[None]) -> None:
        if closing.called:
            # A connection was accepted and reset after shutdown had completed.
            return
        if self._abort_timer is not None:
            self._abort_timer.cancel()
        self.closer.clear()
        # Run each callback only once: close_all is called twice if the port never opened.
        callbacks, self._close_callbacks = self._close_callbacks, []
        for callback in callbacks:
            callback()
        closing.callback(None)

    def _abort_all(self) -> None:
        for peeker in list(self._connections):
            peeker.transport.abortConnection()

    def _evict_pending(self, count: int) -> None:
        """Drop up to ``count`` connections that are awaiting a handshake, to free descriptors for new clients."""
        for _ in range(count):
            evicted = self.pending.find_evictable(include_young=True)
            if evicted is None:
                return
            evicted.drop(DropReason.EVICTED, "no handshake yet, and the controller is out of file descriptors")

    def _peek_expired(self, peeker: Peeker) -> None:
        peeker.drop(DropReason.PEEK_DEADLINE, f"no channel selected within {self.limits.peek} s")

    def _header_expired(self, peeker: Peeker) -> None:
        peeker.drop(DropReason.PROXY_HEADER, f"no complete PROXY header within {self.limits.proxy_header} s")

    def _warn_public(self, peeker: Peeker) -> None:
        if len(self._warned) > MAX_WARNED_ADDRESSES or peeker.peer in self._warned:
            return
        self._warned.add(peeker.peer)
        message = "unencrypted connection from public address {peer}: use a private network, TLS (--tls-cert) or SSH"
        _log.warn(message, peer=peeker.peer)
