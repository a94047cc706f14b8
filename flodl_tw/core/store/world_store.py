"""One world's store, with access control and status reporting."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable
from itertools import islice
from typing import Protocol

from flodl_tw.core.addresses import LOOPBACK, Address, classify
from flodl_tw.core.membership.ledger import Member
from flodl_tw.core.store.keyspace import KeySpace
from flodl_tw.core.store.waits import AwaitedKey
from flodl_tw.core.store.wire import StoreLimits

MAX_LISTED_WAITS = 20  # The longest waits are reported first.
MAX_LISTED_HOSTS = 4  # Hosts named in a refusal.
MEMBERS_ONLY = "only hosts of the current world may use the store (if you trust this address, add it with --advertise)"
AGENTS_ONLY = "--store-admission agent forbids direct connections: do not override MASTER_ADDR or MASTER_PORT"
UNREAD_LIMIT = (
    "the store evicted its slowest reader, because unread values exceeded twice its size limit; "
    "raise --store-max-bytes where the controller runs"
)
MAX_KEY_CHARS = 200  # For display; a key can have thousands of characters.


def _name_machine(address: Address) -> str:
    return LOOPBACK if address.loopback else address.text


class StoreClient(Protocol):
    def evict(self, reason: str, *, warn: bool = True) -> None:
        """Close the connection. Set ``warn`` if the client is at fault."""


class WorldStore:
    """A key space restricted to ``members``. ``seconds`` is a monotonic clock.

    The protocol is unauthenticated and torch unpickles some values, so only members' addresses and connections tunneled
    by their agents are admitted. The store channel then checks the client's user. ``by_agent`` means that ranks are
    expected to use the tunnel.
    """

    def __init__(
        self,
        members: Iterable[Member],
        world_size: int,
        seconds: Callable[[], float],
        limits: StoreLimits,
        *,
        by_agent: bool = False,
    ) -> None:
        self.keys = KeySpace(seconds, limits)
        self.clients: set[StoreClient] = set()
        self.unread: dict[StoreClient, bytes] = {}  # Long values being sent, oldest first.
        self._readers: Counter[int] = Counter()  # By the id() of each value in unread.
        self._unread_bytes = 0  # A value with several readers counts once.
        self.world_size = world_size
        self._stalled: set[str] = set()  # Missing keys that were already reported.
        self.refusal_reason = AGENTS_ONLY if by_agent else MEMBERS_ONLY
        self._nonces: set[bytes] = set()  # From tunneled rank connections, to detect replays.
        self._members: dict[str, list[Member]] = {}  # By machine.
        self._advertised: set[str] = set()
        self._unseen_hosts: dict[str, str] = {}  # The last host at each address that has not connected yet.
        for member in members:
            self.allow_member(member)

    def allow_member(self, member: Member) -> None:
        address = classify(member.offer.address)
        self._members.setdefault(_name_machine(address), []).append(member)
        self._unseen_hosts[address.text] = member.host

    def allow_address(self, address: str, host: str) -> None:
        """Admit every process at an address that a host has advertised."""
        parsed = classify(address)
        self._advertised.add(_name_machine(parsed))
        self._unseen_hosts[parsed.text] = host

    def claim_nonce(self, nonce: bytes) -> bool:
        """Record a nonce, and return whether it was unused."""
        previous = len(self._nonces)
        self._nonces.add(nonce)
        return len(self._nonces) > previous

    def admits(self, address: Address) -> bool:
        """Return whether the address belongs to a host of this world, and record that the host has connected."""
        self._unseen_hosts.pop(address.text, None)
        return _name_machine(address) in self._members or self.is_advertised(address)

    def is_advertised(self, address: Address) -> bool:
        return _name_machine(address) in self._advertised

    def list_members(self, address: Address) -> list[Member]:
        """Return the hosts that joined from this address, or from any loopback address if it is one."""
        return self._members.get(_name_machine(address), [])

    def format_unseen_hosts(self) -> str:
        """List the hosts that have not connected yet. A refused address may belong to one of them."""
        hosts = [f"{host!r} at {address}" for address, host in islice(self._unseen_hosts.items(), MAX_LISTED_HOSTS)]
        return ", ".join(hosts) + (" or others" if len(self._unseen_hosts) > MAX_LISTED_HOSTS else "")

    def close(self, reason: str) -> None:
        for client in list(self.clients):
            # Expected: torchrun's agents and the ranks of a killed agent are still connected.
            client.evict(reason, warn=False)

    def track_read(self, client: StoreClient, value: bytes) -> None:
        """Track a long value being sent, which stays in memory even if its key is overwritten.

        Evict the oldest readers while these values exceed twice the store's byte limit.
        """
        self.finish_read(client)
        self.unread[client] = value
        if not self._readers[id(value)]:
            self._unread_bytes += len(value)
        self._readers[id(value)] += 1
        while self._unread_bytes > 2 * self.keys.limits.total_bytes:
            slowest = next(iter(self.unread))
            self.finish_read(slowest)
            self.keys.limit_error = UNREAD_LIMIT
            slowest.evict(UNREAD_LIMIT)

    def finish_read(self, client: StoreClient) -> None:
        """Stop tracking the client's long value, if it has one."""
        value = self.unread.pop(client, None)
        if value is None:
            return
        self._readers[id(value)] -= 1
        if not self._readers[id(value)]:
            del self._readers[id(value)]
            self._unread_bytes -= len(value)

    def collect_new_stalls(self, secs: float) -> list[AwaitedKey]:
        """Return the keys awaited for at least ``secs`` seconds that have not been reported yet."""
        waiting = [item for item in self.keys.list_awaited(MAX_LISTED_WAITS) if item.seconds >= secs]
        previous = self._stalled
        self._stalled = {item.key for item in waiting}
        return [item for item in waiting if item.key not in previous]

    def view(self) -> dict[str, object]:
        """Return the store's usage, limits and pending waits, for ``store.json``."""
        keys = self.keys
        return {
            "world_size": self.world_size,
            "connected": len(self.clients),
            "workers": keys.workers,
            "keys": keys.key_count,
            "queue_items": keys.items,
            "bytes": keys.stored_bytes,
            "held_bytes": keys.buffered_bytes,
            "max_keys": keys.limits.total_keys,
            "max_bytes": keys.limits.total_bytes,
            "waiting": [
                {"key": item.key, "clients": item.clients, "seconds": int(item.seconds)}
                for item in keys.list_awaited(MAX_LISTED_WAITS)
            ],
        }
