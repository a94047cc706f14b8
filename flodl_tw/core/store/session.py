"""Query handling for one store client.

Queries run in order. As in torch's server, a pending WAIT or BARRIER does not block later queries, so CANCEL_WAIT
works. The protocol has no error reply, so a misbehaving client is disconnected.
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from itertools import chain
from typing import Final

from flodl_tw.core.errors import StoreError, StoreLimitError
from flodl_tw.core.store.keyspace import KeySpace
from flodl_tw.core.store.waits import Wait
from flodl_tw.core.store.wire import VALIDATE_MAGIC, Opcode, Query, QueryReader

DONE: Final = b"\0"  # Reply to WAIT, BARRIER and a successful CHECK.
NOT_ALL: Final = b"\1"  # Reply to a CHECK with missing keys.
CANCELED: Final = b"\1"  # Reply to CANCEL_WAIT.

MAX_BYTES_PER_FEED: Final = 256 * 1024  # Bounds output: a 10-byte query can request the largest value.
MAX_QUERIES_PER_FEED: Final = 256  # Bounds work: one read can hold 65,536 one-byte queries.
MAX_WAITS: Final = 8  # Per client, to bound wakeups per reactor iteration. torch uses only one.
MAX_COPY_BYTES: Final = 4096  # Larger values are sent separately from their length, to avoid a copy.
MAX_LOOKUP_BYTES: Final = MAX_BYTES_PER_FEED - 8  # Fits one write. A Gloo address has 8 bytes per rank of its group.

# Looking up an enum member is slow.
_GET: Final = int(Opcode.GET)
_CHECK: Final = int(Opcode.CHECK)

_u64: Final = struct.Struct("<Q").pack
_i64: Final = struct.Struct("<q").pack
_u32: Final = struct.Struct("<I").pack


@dataclass(slots=True)
class StoreEffects:
    """The I/O to perform after ``feed``, in field order, before feeding the store again.

    Write ``replies`` and ``wakeups``. If ``close`` is set, log it and disconnect after flushing. If ``has_more`` is
    true, pause reading, and call ``feed(b"")`` once the replies are flushed and other clients have been served.
    """

    replies: list[bytes] = field(default_factory=list)
    wakeups: list[tuple[StoreSession, bytes]] = field(default_factory=list)
    close: str | None = None
    has_more: bool = False


class StoreSession:
    """One client's state. ``peer`` is an opaque value that the caller uses to route wakeups."""

    __slots__ = ("_budget", "_buffered", "_out", "_reader", "_rest", "_rest_bytes", "_waits", "closed", "peer", "space")

    def __init__(self, space: KeySpace, peer: object = None) -> None:
        self.space = space
        self.peer = peer
        self.closed = False
        self._reader = QueryReader(space.limits)
        self._buffered = 0
        self._waits: dict[Wait, None] = {}
        # The current feed's effects, and its remaining budget of reply bytes.
        self._out = StoreEffects()
        self._budget = 0
        # The unsent parts of a long reply, and the size of the keys that it retains.
        self._rest: Iterator[bytes] | None = None
        self._rest_bytes = 0

    def answer_lookup(self, data: bytes) -> bytes | None:
        """Return the reply if ``data`` is one query that reads a key and changes nothing. Otherwise, call ``feed``.

        Most of a large job's queries are of this kind, and this shortcut allocates almost nothing for them.
        """
        if self._buffered or (key := self._reader.match_lookup(data)) is None:
            return None
        if data[0] == _CHECK:
            return DONE if self.space.has(key) else NOT_ALL
        if data[0] == _GET:
            value = self.space.get(key)
            return _u64(len(value)) + value if len(value) <= MAX_LOOKUP_BYTES else None
        return DONE if self.space.has(key) and len(self._waits) < MAX_WAITS else None

    def feed(self, data: bytes) -> StoreEffects:
        out = self._out = StoreEffects()
        if self.closed:
            return out
        reader = self._reader
        self._budget = MAX_BYTES_PER_FEED
        left = MAX_QUERIES_PER_FEED
        try:
            if self._buffered:
                self._set_buffered(0)
            reader.feed(data)
            if self._rest is not None:
                self._continue_reply(self._rest)
            while self._budget > 0 and left and (query := reader.next_query()) is not None:
                _HANDLERS[query[0]](self, query)
                left -= 1
            if buffered := reader.buffered_bytes + self._rest_bytes:
                self._set_buffered(buffered)
                # If neither budget ran out, the buffer holds only an incomplete query.
                out.has_more = self._rest is not None or self._budget <= 0 or not left
        except StoreError as error:
            out.close = str(error)
            if isinstance(error, StoreLimitError):
                self.space.limit_error = out.close
            self.close()
        return out

    def close(self) -> None:
        """Release the client's waits and buffers. Its stored values remain."""
        self.closed = True
        self._cancel()
        self._set_buffered(0)
        self._reader = QueryReader(self.space.limits)
        # Sessions that woke each other form a reference cycle, which would keep the keys in memory.
        self._out = StoreEffects()
        self._rest = None
        self._rest_bytes = 0

    def _set_buffered(self, buffered: int) -> None:
        self.space.adjust_buffered(buffered - self._buffered)
        self._buffered = buffered

    def _cancel(self) -> None:
        for wait in self._waits:
            self.space.cancel(wait)
        self._waits.clear()

    def _reply(self, reply: bytes) -> None:
        self._out.replies.append(reply)
        self._budget -= len(reply)

    def _reply_all(self, parts: Iterator[bytes], keys: Iterable[bytes]) -> None:
        """Spread the reply ``parts`` over several ``feed`` calls. ``keys`` count as buffered until it is sent."""
        self._continue_reply(parts)
        if self._rest is not None:
            # At least 1, since a key may be empty.
            self._rest_bytes = 1 + sum(map(len, keys))

    def _continue_reply(self, parts: Iterator[bytes]) -> None:
        self._rest = parts
        replies = self._out.replies
        budget = self._budget
        for part in parts:
            replies.append(part)
            budget -= len(part)
            if budget <= 0:
                break
        else:
            self._rest = None
            self._rest_bytes = 0
        self._budget = budget

    def _reply_value(self, value: bytes) -> None:
        self._out.replies += _encode_value(value)
        self._budget -= len(value)

    def _complete_waits(self, waits: Sequence[Wait]) -> None:
        for wait in waits:
            owner = wait.owner
            assert isinstance(owner, StoreSession)
            del owner._waits[wait]
            if owner is self:
                self._reply(DONE)
            else:
                self._out.wakeups.append((owner, DONE))

    def _validate(self, query: Query) -> None:
        if query[2] != VALIDATE_MAGIC:
            raise StoreError(f"VALIDATE has magic {query[2]:#010x}, not {VALIDATE_MAGIC:#010x}")

    def _ping(self, query: Query) -> None:
        self._reply(_u32(query[2]))

    def _set(self, query: Query) -> None:
        key, value = query[1]
        self._complete_waits(self.space.set(key, value))

    def _compare_set(self, query: Query) -> None:
        key, expected, desired = query[1]
        value, completed = self.space.compare_set(key, expected, desired)
        self._complete_waits(completed)
        self._reply_value(value)

    def _get(self, query: Query) -> None:
        self._reply_value(self.space.get(query[1][0]))

    def _add(self, query: Query) -> None:
        total, completed = self.space.add(query[1][0], query[2])
        self._complete_waits(completed)
        self._reply(_i64(total))

    def _append(self, query: Query) -> None:
        key, value = query[1]
        self._complete_waits(self.space.append(key, value))

    def _delete_key(self, query: Query) -> None:
        self._reply(_i64(self.space.delete(query[1][0])))

    def _check(self, query: Query) -> None:
        self._reply(DONE if all(map(self.space.has, query[1])) else NOT_ALL)

    def _wait(self, query: Query) -> None:
        self._check_wait_limit()
        self._reply_or_defer(self.space.wait(self, query[1]))

    def _barrier(self, query: Query) -> None:
        self._check_wait_limit()
        wait, completed = self.space.barrier(self, query[1][0], query[2])
        self._complete_waits(completed)
        self._reply_or_defer(wait)

    def _check_wait_limit(self) -> None:
        if len(self._waits) >= MAX_WAITS:
            raise StoreLimitError(f"too many pending waits: the limit is {MAX_WAITS} per store client")

    def _reply_or_defer(self, wait: Wait | None) -> None:
        if wait is None:
            self._reply(DONE)
        else:
            self._waits[wait] = None

    def _cancel_wait(self, query: Query) -> None:
        self._cancel()
        self._reply(CANCELED)

    def _getnumkeys(self, query: Query) -> None:
        self._reply(_i64(self.space.key_count))

    def _list_keys(self, query: Query) -> None:
        keys = self.space.list_keys()
        self._reply(_i64(len(keys)))
        self._reply_all((_u64(len(key)) + key for key in keys), keys)

    def _multi_get(self, query: Query) -> None:
        keys = query[1]
        # Values are read lazily, so a reply that spans several feeds is not a snapshot.
        self._reply_all(chain.from_iterable(map(_encode_value, map(self.space.get, keys))), keys)

    def _multi_set(self, query: Query) -> None:
        self._complete_waits(self.space.set_all(dict(zip(query[1][::2], query[1][1::2], strict=True))))

    def _queue_push(self, query: Query) -> None:
        key, item = query[1]
        self._complete_waits(self.space.push(key, item))

    def _queue_pop(self, query: Query) -> None:
        length, item = self.space.pop(query[1][0])
        self._reply(_i64(length))
        if length:
            self._reply_value(item)

    def _queue_len(self, query: Query) -> None:
        self._reply(_i64(self.space.queue_length(query[1][0])))


def _encode_value(value: bytes) -> tuple[bytes, ...]:
    size = len(value)
    return (_u64(size) + value,) if size <= MAX_COPY_BYTES else (_u64(size), value)


_HANDLERS: Final[dict[int, Callable[[StoreSession, Query], None]]] = {
    opcode: getattr(StoreSession, f"_{opcode.name.lower()}") for opcode in Opcode
}
