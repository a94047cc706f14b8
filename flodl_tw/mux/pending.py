"""Limits and eviction order for connections that are awaiting a handshake."""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable, Iterator
from typing import Generic, Protocol, TypeVar

from flodl_tw.limits import EVICTION_GRACE, EVICTION_GRACE_FACTOR


class PendingConnection(Protocol):
    @property
    def peer(self) -> str: ...

    @property
    def from_loopback(self) -> bool: ...


ConnectionT = TypeVar("ConnectionT", bound=PendingConnection)


class PendingConnections(Generic[ConnectionT]):
    """Pending connections, limited in total and per non-loopback address. Every operation is O(1).

    Over a limit, the busiest address loses its oldest connection. Connections younger than ``EVICTION_GRACE`` seconds
    may have unread data, so they are spared until the count exceeds ``EVICTION_GRACE_FACTOR`` times the limit.
    """

    def __init__(self, seconds: Callable[[], float], max_total: int, max_per_host: int) -> None:
        self._seconds = seconds
        self._max_total = max_total
        self._max_per_host = max_per_host
        self._by_peer: dict[str, OrderedDict[ConnectionT, float]] = {}
        self._by_count: dict[int, OrderedDict[str, None]] = {}
        self._largest = 0
        self._total = 0

    def __len__(self) -> int:
        return self._total

    def __iter__(self) -> Iterator[ConnectionT]:
        return (connection for connections in list(self._by_peer.values()) for connection in list(connections))

    def add(self, connection: ConnectionT) -> ConnectionT | None:
        """Add a connection, and return the one that the caller must evict, if any."""
        peer = connection.peer
        connections = self._by_peer.setdefault(peer, OrderedDict())
        connections[connection] = self._seconds()
        count = len(connections)
        self._recount(peer, count - 1, count)
        self._total += 1
        if count > self._max_per_host and not connection.from_loopback:
            return self._oldest(peer, count > self._max_per_host * EVICTION_GRACE_FACTOR)
        return (
            self.find_evictable(self._total > self._max_total * EVICTION_GRACE_FACTOR)
            if self._total > self._max_total
            else None
        )

    def find_evictable(self, include_young: bool) -> ConnectionT | None:
        """Return the oldest connection of the busiest address, if it may be evicted."""
        return self._oldest(next(iter(self._by_count[self._largest])), include_young) if self._total else None

    def remove(self, connection: ConnectionT) -> bool:
        """Remove a connection, and return whether it was pending."""
        connections = self._by_peer.get(connection.peer)
        if connections is None or connections.pop(connection, None) is None:
            return False
        self._total -= 1
        self._recount(connection.peer, len(connections) + 1, len(connections))
        if not connections:
            del self._by_peer[connection.peer]
        return True

    def _oldest(self, peer: str, include_young: bool) -> ConnectionT | None:
        connection, since = next(iter(self._by_peer[peer].items()))
        return connection if include_young or self._seconds() - since >= EVICTION_GRACE else None

    def _recount(self, peer: str, before: int, after: int) -> None:
        if before:
            peers = self._by_count[before]
            del peers[peer]
            if not peers:
                del self._by_count[before]
        if after:
            self._by_count.setdefault(after, OrderedDict())[peer] = None
        if after > self._largest:
            self._largest = after
        elif before == self._largest and before not in self._by_count:
            self._largest = after if after in self._by_count else 0
