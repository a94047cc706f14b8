"""``answer_lookup`` is a shortcut, so it must either decline or give the reply that ``feed`` gives."""

from __future__ import annotations

import unittest

from flodl_tw.core.store.keyspace import KeySpace
from flodl_tw.core.store.session import MAX_LOOKUP_BYTES, MAX_QUERIES_PER_FEED, MAX_WAITS, StoreSession
from flodl_tw.core.store.wire import Opcode, StoreLimits
from tests.unit.core.store.queries import HELLO, many, q, sent

CHECK = many(Opcode.CHECK, b"/key")
ANSWERED = (
    CHECK,
    many(Opcode.CHECK, b"/absent"),
    many(Opcode.CHECK, b"/queue"),
    many(Opcode.WAIT, b"/key"),
    many(Opcode.WAIT, b"/queue"),
    q(Opcode.GET, b"/key"),
    q(Opcode.GET, b"/gloo"),
    q(Opcode.GET, b"/absent"),
    q(Opcode.GET, b"/maximum"),
)


def create_session(start: bytes = HELLO) -> StoreSession:
    space = KeySpace(lambda: 0.0, StoreLimits(key_bytes=8))
    space.set(b"/key", b"value")
    space.set(b"/long", bytes(MAX_LOOKUP_BYTES + 1))
    space.set(b"/gloo", bytes(154 + 8 * 16_384))
    space.push(b"/queue", b"item")
    session = StoreSession(space)
    session.feed(start)
    return session


class TestLookup(unittest.TestCase):
    def test_reply_equals_that_of_feed(self) -> None:
        session = create_session()
        for query in ANSWERED:
            self.assertEqual(session.answer_lookup(query), sent(session.feed(query)), query)

    def test_partial_query_and_trailing_bytes_are_declined(self) -> None:
        session = create_session()
        for query in ANSWERED:
            for data in (*(query[:size] for size in range(len(query))), query + b"\7", query * 2):
                self.assertIsNone(session.answer_lookup(data), data)

    def test_other_queries_are_declined(self) -> None:
        for query in (
            many(Opcode.WAIT, b"/absent"),
            many(Opcode.CHECK, b"/key", count=2),
            many(Opcode.CHECK, b"/too/long"),
            q(Opcode.GET, b"/long"),
            q(Opcode.DELETE_KEY, b"/key"),
        ):
            self.assertIsNone(create_session().answer_lookup(query), query)

    def test_lookup_is_declined_until_earlier_queries_are_complete(self) -> None:
        for start in (
            CHECK[:1],
            CHECK[:-1],
            CHECK * (MAX_QUERIES_PER_FEED + 1),
            many(Opcode.MULTI_GET, *[b"/long"] * 99),
        ):
            self.assertIsNone(create_session(HELLO + start).answer_lookup(CHECK))

    def test_unvalidated_closed_and_torch_2_1_sessions_decline(self) -> None:
        legacy_add = bytes([Opcode.ADD - 1]) + q(Opcode.ADD, b"init/", 1)[1:]
        for start in (b"", HELLO + b"\xff", legacy_add):
            self.assertIsNone(create_session(start).answer_lookup(CHECK), start)

    def test_wait_limit_applies(self) -> None:
        session = create_session(HELLO + many(Opcode.WAIT, b"/absent") * MAX_WAITS)
        self.assertIsNone(session.answer_lookup(many(Opcode.WAIT, b"/key")))
