"""Stateful property test of the store against a dict-based model."""

from __future__ import annotations

import unittest

from hypothesis import given, settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, rule, run_state_machine_as_test

from flodl_tw.core.store.keyspace import KeySpace
from flodl_tw.core.store.session import MAX_WAITS, StoreSession
from flodl_tw.core.store.waits import WAIT_BYTES
from flodl_tw.core.store.wire import Opcode
from tests.unit.core.store.queries import HELLO, i64, listed, many, q, sent, text

CLIENTS = st.integers(0, 3)
KEYS = st.sampled_from((b"/a", b"/bb", b"/ccc", b"/d"))
SOME = st.lists(KEYS, max_size=5)
NUMBERS = st.sampled_from((b"0", b"7", b"-3", b"41"))
VALUES = NUMBERS | st.sampled_from((b"", b"x", b"long value"))
CUTS = st.lists(st.integers(1, 20), max_size=3)


class Machine(RuleBasedStateMachine):
    """Four clients of one key space. ``waits`` holds (client, missing keys, bytes charged), oldest first."""

    def __init__(self) -> None:
        super().__init__()
        self.space = KeySpace(lambda: 0.0)
        self.values: dict[bytes, bytes] = {}
        self.queues: dict[bytes, list[bytes]] = {}
        self.waits: list[tuple[int, set[bytes], int]] = []
        self.clients = [self.connected() for _ in range(4)]
        # The bytes that each client should receive in this step.
        self.due = [b""] * 4

    def connected(self) -> StoreSession:
        client = StoreSession(self.space)
        client.feed(HELLO)
        return client

    def step(self, index: int, request: bytes, cuts: list[int], response: bytes = b"") -> None:
        """Send a query in chunks and compare all clients' responses with the model."""
        self.due[index] += response
        received = [b""] * 4
        for piece in pieces(request, cuts):
            outcome = self.clients[index].feed(piece)
            assert (outcome.close, outcome.has_more) == (None, False)
            received[index] += sent(outcome)
            for client, reply in outcome.wakeups:
                received[self.clients.index(client)] += reply
        assert received == self.due
        self.due = [b""] * 4

    def exists(self, key: bytes) -> bool:
        return key in self.values or key in self.queues

    def notify(self, key: bytes, only_first: bool = False) -> None:
        for wait in [wait for wait in self.waits if key in wait[1]]:
            wait[1].remove(key)
            if not wait[1]:
                self.waits.remove(wait)
                self.due[wait[0]] += b"\0"
                if only_first:
                    return

    def store(self, key: bytes, value: bytes) -> None:
        self.values[key] = value
        self.notify(key)

    def number(self, key: bytes) -> int | None:
        try:
            return int(self.values.get(key, b"0"))
        except ValueError:
            return None

    @rule(index=CLIENTS, key=KEYS, value=VALUES, cuts=CUTS)
    def sets(self, index: int, key: bytes, value: bytes, cuts: list[int]) -> None:
        self.store(key, value)
        self.step(index, q(Opcode.SET, key, value), cuts)

    @rule(index=CLIENTS, pairs=st.dictionaries(KEYS, VALUES), cuts=CUTS)
    def sets_many(self, index: int, pairs: dict[bytes, bytes], cuts: list[int]) -> None:
        for key, value in pairs.items():
            self.store(key, value)
        self.step(index, many(Opcode.MULTI_SET, *(part for pair in pairs.items() for part in pair)), cuts)

    @rule(index=CLIENTS, key=KEYS, expected=VALUES, desired=VALUES, cuts=CUTS)
    def compares(self, index: int, key: bytes, expected: bytes, desired: bytes, cuts: list[int]) -> None:
        response = self.values.get(key, expected)
        if self.values.get(key, b"") == expected:
            response = desired
            self.store(key, desired)
        self.step(index, q(Opcode.COMPARE_SET, key, expected, desired), cuts, text(response))

    @rule(index=CLIENTS, key=KEYS, amount=st.integers(-50, 50), cuts=CUTS)
    def adds(self, index: int, key: bytes, amount: int, cuts: list[int]) -> None:
        number = self.number(key)
        if number is not None:
            self.store(key, b"%d" % (number + amount))
            self.step(index, q(Opcode.ADD, key, amount), cuts, i64(number + amount))

    @rule(index=CLIENTS, key=KEYS, value=VALUES, cuts=CUTS)
    def appends(self, index: int, key: bytes, value: bytes, cuts: list[int]) -> None:
        self.store(key, self.values.get(key, b"") + value)
        self.step(index, q(Opcode.APPEND, key, value), cuts)

    @rule(index=CLIENTS, key=KEYS, cuts=CUTS)
    def deletes(self, index: int, key: bytes, cuts: list[int]) -> None:
        self.step(index, q(Opcode.DELETE_KEY, key), cuts, i64(self.values.pop(key, None) is not None))

    @rule(index=CLIENTS, keys=SOME, cuts=CUTS)
    def gets(self, index: int, keys: list[bytes], cuts: list[int]) -> None:
        response = b"".join(text(self.values.get(key, b"")) for key in keys)
        self.step(index, many(Opcode.MULTI_GET, *keys), cuts, response)
        self.step(index, b"".join(q(Opcode.GET, key) for key in keys), cuts, response)

    @rule(index=CLIENTS, keys=SOME, cuts=CUTS)
    def checks(self, index: int, keys: list[bytes], cuts: list[int]) -> None:
        self.step(index, many(Opcode.CHECK, *keys), cuts, b"\0" if all(map(self.exists, keys)) else b"\1")

    def may_wait(self, index: int) -> bool:
        return sum(index == each for each, *_ in self.waits) < MAX_WAITS

    @rule(index=CLIENTS, keys=SOME, cuts=CUTS)
    def waits_for(self, index: int, keys: list[bytes], cuts: list[int]) -> None:
        if not self.may_wait(index):
            return
        missing = {key for key in keys if not self.exists(key)}
        if missing:
            self.waits.append((index, missing, waited(*missing)))
        self.step(index, many(Opcode.WAIT, *keys), cuts, b"" if missing else b"\0")

    @rule(index=CLIENTS, key=KEYS, world=st.integers(0, 4), cuts=CUTS)
    def enters_barrier(self, index: int, key: bytes, world: int, cuts: list[int]) -> None:
        number = self.number(key)
        if number is None or not self.may_wait(index):
            return
        if number + 1 >= world:
            self.store(key, b"%d" % (number + 1))
            self.due[index] += b"\0"
        else:
            self.values[key] = b"%d" % (number + 1)
            self.waits.append((index, {key}, waited(key)))
        self.step(index, q(Opcode.BARRIER, key, world), cuts)

    @rule(index=CLIENTS)
    def cancels(self, index: int) -> None:
        self.waits = [wait for wait in self.waits if wait[0] != index]
        self.step(index, q(Opcode.CANCEL_WAIT), [], b"\1")

    @rule(index=CLIENTS, key=KEYS, item=VALUES, cuts=CUTS)
    def pushes(self, index: int, key: bytes, item: bytes, cuts: list[int]) -> None:
        self.queues.setdefault(key, []).append(item)
        self.notify(key, only_first=True)
        self.step(index, q(Opcode.QUEUE_PUSH, key, item), cuts)

    @rule(index=CLIENTS, key=KEYS, cuts=CUTS)
    def pops(self, index: int, key: bytes, cuts: list[int]) -> None:
        queue = self.queues.get(key, [])
        length = i64(len(queue))
        response = length + text(queue.pop(0)) if queue else length
        if not queue:
            self.queues.pop(key, None)
        self.step(index, q(Opcode.QUEUE_LEN, key) + q(Opcode.QUEUE_POP, key), cuts, length + response)

    @rule(index=CLIENTS)
    def lists(self, index: int) -> None:
        assert listed(sent(self.clients[index].feed(q(Opcode.LIST_KEYS)))) == sorted(self.values)
        self.step(index, q(Opcode.GETNUMKEYS), [], i64(len(self.values)))

    @rule(index=CLIENTS, key=KEYS, bad=st.booleans())
    def leaves(self, index: int, key: bytes, bad: bool) -> None:
        """Replace a client after a partial or invalid query."""
        self.waits = [wait for wait in self.waits if wait[0] != index]
        left = self.clients[index].feed(b"\xff" if bad else q(Opcode.SET, key, b"never stored")[:-1])
        assert (left.close is not None) == bad
        self.clients[index].close()
        self.clients[index] = self.connected()

    @invariant()
    def accounting_matches_contents(self) -> None:
        queued = sum(len(key) + sum(map(len, items)) for key, items in self.queues.items())
        assert self.space.stored_bytes == queued + sum(len(key) + len(value) for key, value in self.values.items())
        assert self.space.items == sum(map(len, self.queues.values()))
        named = set[bytes]().union(*(missing for _, missing, _ in self.waits))
        assert self.space.buffered_bytes == sum(size for *_, size in self.waits)
        counted = {each.key: each.clients for each in self.space.list_awaited()}
        assert counted == {key.decode(): sum(key in missing for _, missing, _ in self.waits) for key in named}


def waited(*keys: bytes) -> int:
    """Return the bytes charged for waiting on these keys."""
    return sum(len(key) + WAIT_BYTES for key in keys)


def pieces(stream: bytes, cuts: list[int]) -> list[bytes]:
    found, at = [], 0
    for cut in cuts:
        found.append(stream[at : at + cut])
        at += cut
    return [*found, stream[at:]]


STREAMS = st.lists(
    st.one_of(
        st.builds(lambda key, value: q(Opcode.SET, key, value), KEYS, NUMBERS),
        st.builds(lambda key: q(Opcode.ADD, key, 1), KEYS),
        st.builds(lambda key: q(Opcode.GET, key), KEYS),
        st.builds(lambda key: q(Opcode.DELETE_KEY, key), KEYS),
        st.builds(lambda keys: many(Opcode.WAIT, *keys), SOME),
        st.builds(lambda key, value: q(Opcode.QUEUE_PUSH, key, value), KEYS, NUMBERS),
        st.builds(lambda key: q(Opcode.QUEUE_POP, key), KEYS),
        st.builds(lambda key: q(Opcode.BARRIER, key, 3), KEYS),
        st.just(q(Opcode.CANCEL_WAIT)),
    ),
    max_size=8,
)
SCHEDULES = st.lists(st.tuples(st.integers(0, 2), st.integers(1, 60)), max_size=40)


class TestStoreMachine(unittest.TestCase):
    """A wrapper, because trial does not discover ``Machine.TestCase``."""

    def test_store_matches_the_model(self) -> None:
        options = settings(stateful_step_count=25, deadline=None, database=None)
        run_state_machine_as_test(Machine, settings=options)

    @given(st.lists(STREAMS, min_size=3, max_size=3), SCHEDULES)
    def test_interleaved_queries_are_atomic(self, streams: list[list[bytes]], schedule: list[tuple[int, int]]) -> None:
        cut, complete = ClientGroup(len(streams)), ClientGroup(len(streams))
        unread = [b"".join(stream) for stream in streams]
        pending = [list(stream) for stream in streams]
        passed = [0] * len(streams)
        for index, limit in [*schedule, *enumerate(map(len, unread))]:
            size = min(limit, len(unread[index]))
            cut.feed(index, unread[index][:size])
            unread[index] = unread[index][size:]
            passed[index] += size
            while pending[index] and passed[index] >= len(pending[index][0]):
                passed[index] -= len(pending[index][0])
                complete.feed(index, pending[index].pop(0))
        self.assertEqual(cut.received, complete.received)


class ClientGroup:
    def __init__(self, size: int) -> None:
        space = KeySpace(lambda: 0.0)
        self.clients = [StoreSession(space, index) for index in range(size)]
        self.received = [b""] * size
        for index in range(size):
            self.feed(index, HELLO)

    def feed(self, index: int, piece: bytes) -> None:
        outcome = self.clients[index].feed(piece)
        self.received[index] += sent(outcome)
        for client, reply in outcome.wakeups:
            assert isinstance(client.peer, int)
            self.received[client.peer] += reply
