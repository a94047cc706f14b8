"""The file descriptor budget: pauses accepting when it is exhausted, and limits the share that ranks use.

Twisted's accept batches grow without bound, and pausing does not interrupt one. Batches are capped here
so that they cannot consume the spare descriptors.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Hashable
from typing import Final

from twisted.internet import tcp
from twisted.internet.interfaces import IListeningPort, IReactorTime
from twisted.logger import Logger

from flodl_tw.core.addresses import Address
from flodl_tw.limits import FULL_GRACE, SPARE_DESCRIPTORS
from flodl_tw.logs.rate_limit import RateCounter
from flodl_tw.util.timers import PendingCall, after

MAX_ACCEPTS: Final = 100
RESERVED_DIVISOR: Final = 4
"""1/N of all connections are reserved for joins and the operator."""
PER_ADDRESS_DIVISOR: Final = 4
"""One address may use 1/N of the ranks' connection limit on each channel."""
RAISE_LIMIT_HINT: Final = "raise the hard limit on file descriptors (ulimit -Hn, LimitNOFILE) where the controller runs"
_log = Logger()


class Capacity:
    """Counts open connections, and pauses the listening port at the limit."""

    def __init__(self, clock: IReactorTime, max_connections: int, accepts: int = MAX_ACCEPTS) -> None:
        self.max_connections = max_connections
        self._peak = 0
        self._clock = clock
        self._max_accepts = accepts
        self._open = 0
        self._reservations: dict[Hashable, tuple[tuple[str, str], int]] = {}
        self._by_address: Counter[tuple[str, str]] = Counter()
        self._ranks_open = 0
        self._port: tcp.Port | None = None
        self._paused = False
        self._evict: Callable[[int], None] = lambda count: None
        self._eviction_timer: PendingCall | None = None
        self._pauses = RateCounter()
        self._refusals = RateCounter()

    @classmethod
    def from_descriptor_limit(cls, clock: IReactorTime, descriptors: int) -> Capacity:
        """Create the budget for a process that may open ``descriptors`` files."""
        limit = max(descriptors - SPARE_DESCRIPTORS, descriptors // 2)
        return cls(clock, limit, max(1, min(MAX_ACCEPTS, (descriptors - limit) // 3)))

    def attach_port(self, port: IListeningPort, evict: Callable[[int], None] = lambda count: None) -> None:
        """Start throttling the port, if Twisted can pause it.

        ``evict(count)`` closes up to ``count`` pending connections to make room for clients in the backlog.
        """
        self._evict = evict
        self._port = port if isinstance(port, tcp.Port) else None
        self._throttle_port()

    def detach_port(self) -> None:
        """Stop throttling, because the port is closing."""
        self._port = None
        if self._eviction_timer is not None:
            self._eviction_timer.cancel()

    def record_open(self) -> None:
        """Count an incoming or outgoing connection."""
        self._open += 1
        self._peak = max(self._peak, self._open)
        self._throttle_port()

    def record_close(self) -> None:
        self._open -= 1
        self._throttle_port()

    @property
    def is_full(self) -> bool:
        return self._open >= self.max_connections

    def describe_shortage(self, other_descriptors: int = 0) -> str | None:
        """Return a message if connections and ``other_descriptors`` have ever used the whole budget."""
        if self._peak + other_descriptors < self.max_connections:
            return None
        return f"the controller ran short of file descriptors with {self._peak} connections open; {RAISE_LIMIT_HINT}"

    @property
    def max_rank_connections(self) -> int:
        """The maximum number of connections from ranks."""
        return max(4, self.max_connections - self.max_connections // RESERVED_DIVISOR)

    @property
    def max_per_address(self) -> int:
        """The maximum number of rank connections per address and channel."""
        return max(4, self.max_rank_connections // PER_ADDRESS_DIVISOR)

    def reserve(self, connection: Hashable, address: Address, channel: str, count: int) -> str | None:
        """Reserve ``count`` descriptors until ``release``. Return the reason if refused, otherwise None.

        Loopback is exempt from the per-address limit, because many hosts may connect through sshd.
        """
        key = (address.text, channel)
        if self._ranks_open + count > self.max_rank_connections:
            reason = f"ranks have {self._ranks_open} connections open, the most that the file descriptor limit allows"
            if self._refusals.count(self._clock.seconds()) == 1:
                _log.warn("{reason}: refusing more (raise the limit with ulimit -n or LimitNOFILE)", reason=reason)
            return reason
        if self._by_address[key] + count > self.max_per_address and not address.loopback:
            return f"its address has reached the limit of {self._by_address[key]} connections on the {channel} channel"
        self._reservations[connection] = key, count
        self._by_address[key] += count
        self._ranks_open += count
        return None

    def release(self, connection: Hashable) -> None:
        key, count = self._reservations.pop(connection, (("", ""), 0))
        if count:
            self._ranks_open -= count
            self._by_address[key] -= count
            if not self._by_address[key]:
                del self._by_address[key]

    def _schedule_eviction(self) -> None:
        # Timers run before reads, so wait one reactor iteration for data that has already arrived.
        self._eviction_timer = after(self._clock, 0, self._evict_if_full)

    def _evict_if_full(self) -> None:
        self._eviction_timer = None
        if self._paused:
            # Evict the excess plus one accept batch.
            self._evict(self._open - self.max_connections + self._max_accepts)

    def _throttle_port(self) -> None:
        """Cap the port's accept batch, and pause or resume it."""
        if self._port is None:
            return
        # numberAccepts is undocumented. Twisted raises it after every full batch.
        if self._port.numberAccepts > self._max_accepts:
            self._port.numberAccepts = self._max_accepts
        full = self._open >= self.max_connections
        if full is self._paused:
            return
        self._paused = full
        if not full:
            self._port.startReading()
            return
        self._port.stopReading()
        if self._eviction_timer is None:
            self._eviction_timer = after(self._clock, FULL_GRACE, self._schedule_eviction)
        if self._pauses.count(self._clock.seconds()) == 1:
            _log.warn(
                "file descriptor limit reached with {count} connections open: not accepting more until one closes "
                "(raise the limit with ulimit -n or LimitNOFILE)",
                count=self.max_connections,
            )
