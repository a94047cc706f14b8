"""The values, queues and pending waits of one world's store.

Only ``list_keys`` scans all keys. Limits are checked before writing, so an operation that raises changes nothing.

Each rank of a Gloo group of N ranks stores about 154 + 8N bytes, which torch never deletes. Every rank reads the
address of every rank, so creating the group takes 3N² queries, as it does under torchrun.
"""

from __future__ import annotations

import re
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from typing import Final

from flodl_tw.core.errors import StoreError, StoreLimitError
from flodl_tw.core.sanitize import quote_name
from flodl_tw.core.store.key_owners import ADDRESS_PREFIX, KeyOwner, find_key_owner
from flodl_tw.core.store.waits import AwaitedKey, Wait, WaitQueues, decode_key
from flodl_tw.core.store.wire import StoreLimits

WORKERS_KEY: Final = b"init/"  # Each client that waits for the world increments it. Other keys start with a slash.
_NUMBER: Final = re.compile(rb"[ \t-\r]*[+-]?[0-9]+")
_SAFE_DIGITS: Final = 18  # This many digits always fit in 64 bits.
_INT64_LIMIT: Final = 1 << 63
WARNING_SHARE: Final = 0.8  # Of a store-wide limit.
MAX_REUSED_RANKS: Final = 4096


class KeySpace:
    """A key-value store whose write operations return the waits they complete. ``seconds`` is a clock.

    ``total_bytes`` limits ``stored_bytes`` (keys, values and queues) plus ``buffered_bytes``. ``total_keys`` includes
    queue items.
    """

    def __init__(self, seconds: Callable[[], float], limits: StoreLimits | None = None) -> None:
        self.limits = limits if limits is not None else StoreLimits()
        self.stored_bytes = 0
        self.items = 0
        self._seconds = seconds
        self._values: dict[bytes, bytes | bytearray] = {}
        self._queues: dict[bytes, deque[bytes]] = {}
        self._waits = WaitQueues()
        self._buffered = 0
        self.on_nearly_full: Callable[[str, int, int], None] = lambda unit, used, limit: None
        """Called at most once for ``keys`` and once for ``bytes``."""
        self.limit_error: str | None = None
        """The last limit that cost a client its connection. The round's failure names it."""
        self.has_reused_address = False
        """Whether an address of the default process group was overwritten, as happens if it is initialized again."""
        self.reused_ranks: set[int] = set()
        """The ranks whose addresses those were. This also happens if several processes claim one rank."""
        self.has_reused_subgroup_address = False
        """Whether an address of another group was overwritten, as also happens if ranks call new_group differently."""
        # After its warning, a threshold rises to the limit, so that writes need only one comparison.
        self._keys_threshold = int(self.limits.total_keys * WARNING_SHARE)
        self._bytes_threshold = int(self.limits.total_bytes * WARNING_SHARE)

    @property
    def key_count(self) -> int:
        """The number of keys, excluding queues."""
        return len(self._values)

    @property
    def buffered_bytes(self) -> int:
        """The bytes used by unfinished queries and pending waits."""
        return self._buffered + self._waits.size

    @property
    def wait_count(self) -> int:
        return len(self._waits)

    def list_keys(self) -> list[bytes]:
        return list(self._values)

    @property
    def workers(self) -> int:
        """The number of TCPStore clients that have announced themselves by incrementing torch's ``init/`` key."""
        try:
            return parse_counter(WORKERS_KEY, self._values.get(WORKERS_KEY, b"0"))
        except StoreError:
            return 0

    def has(self, key: bytes) -> bool:
        """Return whether the key has a value or a non-empty queue."""
        return key in self._values or key in self._queues

    def get(self, key: bytes) -> bytes:
        """Return the value without copying it, or empty bytes if it is missing."""
        value = self._values.get(key, b"")
        if isinstance(value, bytearray):
            # Freeze APPEND's buffer, so that a later APPEND cannot change the result.
            value = self._values[key] = bytes(value)
        return value

    def set(self, key: bytes, value: bytes) -> Sequence[Wait]:
        if key in self._values and key.startswith(ADDRESS_PREFIX) and (owner := find_key_owner(key.decode("latin-1"))):
            self._record_reuse(owner)
        self._put(key, value)
        return self._waits.notify_all(key)

    def _record_reuse(self, owner: KeyOwner) -> None:
        if owner.group is not None:
            self.has_reused_subgroup_address = True
            return
        self.has_reused_address = True
        if len(self.reused_ranks) < MAX_REUSED_RANKS:
            self.reused_ranks.add(owner.rank)

    def set_all(self, pairs: dict[bytes, bytes]) -> Sequence[Wait]:
        """Store all pairs, or none if they would exceed a limit."""
        values = self._values
        new_keys = [key for key in pairs if key not in values]
        before = sum(len(values[key]) for key in pairs if key in values)
        growth = sum(map(len, pairs.values())) + sum(map(len, new_keys)) - before
        self._check_capacity(growth, len(new_keys))
        self.stored_bytes += growth
        values.update(pairs)
        return [wait for key in pairs for wait in self._waits.notify_all(key)]

    def compare_set(self, key: bytes, expected: bytes, desired: bytes) -> tuple[bytes, Sequence[Wait]]:
        """Store ``desired`` if the value equals ``expected``, and return the resulting value.

        As in torch, a missing key matches an empty ``expected``, and otherwise returns ``expected``.
        """
        present = self._values.get(key)
        if present == expected or (present is None and not expected):
            return desired, self.set(key, desired)
        return (expected if present is None else self.get(key)), ()

    def add(self, key: bytes, amount: int) -> tuple[int, Sequence[Wait]]:
        """Increment a counter. A missing key counts as 0."""
        total = self._sum(key, amount)
        return total, self.set(key, b"%d" % total)

    def append(self, key: bytes, suffix: bytes) -> Sequence[Wait]:
        value = self._values.get(key)
        if value is None:
            return self.set(key, suffix)
        self._check_capacity(len(suffix), 0)
        if isinstance(value, bytes):
            value = self._values[key] = bytearray(value)
        value += suffix
        self.stored_bytes += len(suffix)
        return self._waits.notify_all(key)

    def delete(self, key: bytes) -> bool:
        """Delete a value and return whether it existed. Waits that already saw the key are unaffected."""
        value = self._values.pop(key, None)
        if value is None:
            return False
        self.stored_bytes -= len(key) + len(value)
        return True

    def push(self, key: bytes, item: bytes) -> Sequence[Wait]:
        """Enqueue an item, and complete the oldest wait that needs no other key."""
        queue = self._queues.get(key)
        growth = len(item) + (len(key) if queue is None else 0)
        self._check_capacity(growth, 1)
        if queue is None:
            queue = self._queues[key] = deque()
        queue.append(item)
        self.stored_bytes += growth
        self.items += 1
        return self._waits.notify_one(key)

    def pop(self, key: bytes) -> tuple[int, bytes]:
        """Return the queue's length before the pop, and the removed item (empty if there is none)."""
        queue = self._queues.get(key)
        if queue is None:
            return 0, b""
        length = len(queue)
        item = queue.popleft()
        self.items -= 1
        self.stored_bytes -= len(item)
        if not queue:
            del self._queues[key]
            self.stored_bytes -= len(key)
        return length, item

    def queue_length(self, key: bytes) -> int:
        return len(self._queues.get(key, ()))

    def wait(self, owner: object, keys: Iterable[bytes]) -> Wait | None:
        """Register a wait for the missing keys. Return None if all are present."""
        missing = [key for key in keys if key not in self._values and key not in self._queues]
        if not missing:
            return None
        wait = Wait(owner, dict.fromkeys(missing), self._seconds())
        self._check_capacity(wait.size, 0)
        self._waits.add(wait)
        return wait

    def barrier(self, owner: object, key: bytes, world_size: int) -> tuple[Wait | None, Sequence[Wait]]:
        """Record a client's arrival at the barrier ``key``.

        Return the client's pending wait (None once ``world_size`` clients have arrived) and the waits that it releases.
        """
        count = self._sum(key, 1)
        if count >= world_size:
            return None, self.set(key, b"%d" % count)
        wait = Wait(owner, (key,), self._seconds())
        self._put(key, b"%d" % count, wait.size)
        self._waits.add(wait)
        return wait, ()

    def cancel(self, wait: Wait) -> None:
        self._waits.cancel(wait)

    def list_awaited(self, max_keys: int = 100) -> list[AwaitedKey]:
        """Return the awaited keys, longest wait first."""
        return self._waits.list_awaited(self._seconds(), max_keys)

    def adjust_buffered(self, change: int) -> None:
        """Adjust the number of bytes buffered for unfinished queries."""
        if change > 0:
            self._check_capacity(change, 0)
        self._buffered += change

    def _put(self, key: bytes, value: bytes, extra_bytes: int = 0) -> None:
        """Store a value. Raise StoreError unless the store has room for it plus ``extra_bytes``."""
        old = self._values.get(key)
        growth = len(key) + len(value) if old is None else len(value) - len(old)
        self._check_capacity(growth + extra_bytes, old is None)
        self._values[key] = value
        self.stored_bytes += growth

    def _check_capacity(self, size: int, keys: int) -> None:
        """Raise StoreError if growth would exceed a store-wide limit."""
        if keys and (total := len(self._values) + self.items + keys) > self._keys_threshold:
            limit = self.limits.total_keys
            if total > limit:
                raise StoreLimitError(
                    f"the store reached its limit of {limit} keys; raise --store-max-keys where the controller runs"
                )
            self._keys_threshold = limit
            self.on_nearly_full("keys", total, limit)
        if size > 0 and (total := self.stored_bytes + self.buffered_bytes + size) > self._bytes_threshold:
            limit = self.limits.total_bytes
            if total > limit:
                raise StoreLimitError(
                    f"adding {size} bytes to {total - size} would exceed the store's limit of {limit}; "
                    "raise --store-max-bytes where the controller runs"
                )
            self._bytes_threshold = limit
            self.on_nearly_full("bytes", total, limit)

    def _sum(self, key: bytes, amount: int) -> int:
        value = self._values.get(key)
        total = amount if value is None else parse_counter(key, value) + amount
        return (total + _INT64_LIMIT) % (2 * _INT64_LIMIT) - _INT64_LIMIT


def parse_counter(key: bytes, value: bytes | bytearray) -> int:
    """Parse an integer like C's ``strtoll``: skip leading whitespace and ignore trailing bytes."""
    if len(value) <= _SAFE_DIGITS and value.isdigit():
        # Fast path for values written by ADD.
        return int(value)
    match = _NUMBER.match(value)
    if match is None:
        raise StoreError(f"cannot add to {quote_key(key)}: its value is not an integer")
    try:
        number = int(match.group())
    except ValueError:
        # int() rejects strings of more than a few thousand digits.
        number = _INT64_LIMIT
    if not -_INT64_LIMIT <= number < _INT64_LIMIT:
        raise StoreError(f"the value of {quote_key(key)} does not fit in 64 bits")
    return number


def quote_key(key: bytes) -> str:
    """Quote and truncate a key for an error message."""
    return quote_name(decode_key(key))
