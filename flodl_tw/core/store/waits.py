"""Pending waits for store keys. As in torch's server, a key that is set and then deleted still counts as seen."""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Collection, Sequence
from dataclasses import dataclass
from typing import Final

from flodl_tw.core.redaction import redact_secrets

WAIT_BYTES: Final = 300  # Approximate memory overhead per awaited key.


class Wait:
    """A pending query from ``owner``. ``missing`` counts the keys not yet seen, and ``since`` is its start time."""

    __slots__ = ("keys", "missing", "owner", "since", "size")

    def __init__(self, owner: object, keys: Collection[bytes], since: float) -> None:
        self.owner = owner
        self.keys = tuple(keys)
        self.missing = len(self.keys)
        self.since = since
        self.size = sum(map(len, self.keys)) + WAIT_BYTES * len(self.keys)  # Counts toward the store's byte limit.

    def count_down(self) -> bool:
        """Count one key as seen, and return whether it was the last."""
        self.missing -= 1
        return not self.missing


@dataclass(frozen=True, slots=True)
class AwaitedKey:
    """An awaited key, the number of waiting clients, and the longest wait."""

    key: str
    clients: int
    seconds: float


class WaitQueues:
    """A FIFO queue of pending waits for each key. ``size`` is their total memory cost in bytes."""

    __slots__ = ("_queues", "_waits", "size")

    def __init__(self) -> None:
        self._queues: dict[bytes, OrderedDict[Wait, None]] = {}
        self._waits: dict[Wait, None] = {}  # Oldest first.
        self.size = 0

    def __len__(self) -> int:
        return len(self._waits)

    def add(self, wait: Wait) -> None:
        """Register a wait. Its keys must be distinct."""
        for key in wait.keys:
            if key not in self._queues:
                self._queues[key] = OrderedDict()
            self._queues[key][wait] = None
        self._waits[wait] = None
        self.size += wait.size

    def cancel(self, wait: Wait) -> None:
        self._remove(wait)
        for key in wait.keys:
            if queue := self._queues.get(key):
                queue.pop(wait, None)
                if not queue:
                    del self._queues[key]

    def notify_all(self, key: bytes) -> Sequence[Wait]:
        """Notify every wait for ``key``, and return those that complete."""
        queue = self._queues.pop(key, None)
        if queue is None:
            return ()
        completed = [wait for wait in queue if wait.count_down()]
        for wait in completed:
            self._remove(wait)
        return completed

    def notify_one(self, key: bytes) -> Sequence[Wait]:
        """Complete and return the oldest wait that needs only ``key``."""
        # Earlier waits have now seen this key. Later ones stay queued for the next item.
        while queue := self._queues.get(key):
            wait, _ = queue.popitem(last=False)
            if not queue:
                del self._queues[key]
            if wait.count_down():
                self._remove(wait)
                return (wait,)
        return ()

    def list_awaited(self, now: float, max_keys: int) -> list[AwaitedKey]:
        """Return up to ``max_keys`` awaited keys, longest wait first."""
        found: dict[bytes, AwaitedKey] = {}
        for wait in self._waits:
            for key in wait.keys:
                if len(found) == max_keys:
                    return list(found.values())
                queue = self._queues.get(key, ())
                # Skip the keys that this wait has already seen.
                if wait in queue and key not in found:
                    found[key] = AwaitedKey(decode_key(key), len(queue), max(0.0, now - wait.since))
        return list(found.values())

    def _remove(self, wait: Wait) -> None:
        del self._waits[wait]
        self.size -= wait.size


def decode_key(key: bytes) -> str:
    """Return a key as text for display, without secrets."""
    return redact_secrets(key.decode("utf-8", "backslashreplace"))
