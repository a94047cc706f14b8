"""TCPStore sessions: recorded traffic, opcodes, waits and limits."""

from __future__ import annotations

import struct
import tracemalloc
import unittest
from unittest import mock

from hypothesis import given
from hypothesis import strategies as st

from flodl_tw.core.errors import StoreError
from flodl_tw.core.store.keyspace import KeySpace, parse_counter
from flodl_tw.core.store.session import (
    MAX_BYTES_PER_FEED,
    MAX_COPY_BYTES,
    MAX_QUERIES_PER_FEED,
    MAX_WAITS,
    StoreEffects,
    StoreSession,
)
from flodl_tw.core.store.waits import WAIT_BYTES, AwaitedKey
from flodl_tw.core.store.wire import GATHER_BYTES, Opcode, Query, QueryReader, StoreLimits
from tests.unit.core.store.queries import (
    CAPTURES,
    HELLO,
    Call,
    calls,
    conversations,
    full_response,
    i64,
    is_same_response,
    listed,
    many,
    q,
    sent,
    text,
)

MIB = 1024 * 1024
SMALL = StoreLimits(key_bytes=16, value_bytes=64, keys_a_query=4, total_bytes=200, total_keys=6)


class StoreCase(unittest.TestCase):
    limits = StoreLimits()

    def setUp(self) -> None:
        self.now = 100.0
        self.space = KeySpace(lambda: self.now, self.limits)

    def client(self, peer: object = None) -> StoreSession:
        client = StoreSession(self.space, peer)
        self.assertEqual(client.feed(HELLO), StoreEffects())
        return client

    def assert_response(self, client: StoreSession, request: bytes, response: bytes) -> None:
        self.assertEqual(client.feed(request), StoreEffects([response] if response else []))

    def assert_closed(self, client: StoreSession, request: bytes, reason: str) -> None:
        outcome = client.feed(request)
        self.assertRegex(outcome.close or "", reason)
        self.assertTrue(client.closed)
        self.assertEqual(client.feed(q(Opcode.GETNUMKEYS)), StoreEffects())


class TestCaptures(unittest.TestCase):
    def test_there_is_a_capture_of_each_version(self) -> None:
        self.assertEqual([path.stem for path in CAPTURES], ["2.15.0", "2.2.2", "2.4.1", "2.5.1", "2.9.1"])

    def test_responses_match_torch_byte_for_byte(self) -> None:
        for path in CAPTURES:
            space = KeySpace(lambda: 0.0)
            client = StoreSession(space)
            for call in calls(path):
                for request, response in call.turns:
                    with self.subTest(path.stem, call=call.name):
                        if request.startswith(HELLO):
                            client = StoreSession(space)
                        outcome = client.feed(request)
                        self.assertTrue(is_same_response(call, sent(outcome), response), sent(outcome).hex())
                        self.assertEqual((outcome.close, outcome.has_more, outcome.wakeups), (None, False, []))

    def test_responses_do_not_depend_on_chunking(self) -> None:
        for path in CAPTURES:
            # The newest capture includes every call, so the older ones are split only at every tenth byte.
            step = 1 if path.stem == "2.15.0" else 10
            before: list[bytes] = []
            for request, part in conversations(path):
                complete = self.replayed(before, [request])
                self.assertTrue(self.as_recorded(part, complete))
                for split in range(1, len(request), step):
                    self.assertEqual(
                        self.replayed(before, [request[:split], request[split:]]), complete, (path.stem, split)
                    )
                self.assertEqual(self.replayed(before, [request[at : at + 1] for at in range(len(request))]), complete)
                before.append(request)

    def replayed(self, before: list[bytes], pieces: list[bytes]) -> bytes:
        space = KeySpace(lambda: 0.0)
        for request in before:
            full_response(StoreSession(space), request)
        client = StoreSession(space)
        return b"".join(full_response(client, piece) for piece in pieces)

    def as_recorded(self, part: list[Call], answered: bytes) -> bool:
        at = 0
        for call in part:
            recorded = b"".join(response for _, response in call.turns)
            if not is_same_response(call, answered[at : at + len(recorded)], recorded):
                return False
            at += len(recorded)
        return at == len(answered)


class TestOpcodes(StoreCase):
    def test_ping_echoes_its_nonce(self) -> None:
        self.assert_response(self.client(), b"\x0d\xff\0\1\2", b"\xff\0\1\2")

    def test_missing_key_reads_as_empty(self) -> None:
        self.assert_response(self.client(), q(Opcode.GET, b"/k"), text(b""))

    def test_add_parses_and_overflows_like_c(self) -> None:
        for before, amount, after in (
            (b"12abc", 1, 13),
            (b" \t\n\v\f\r7", 1, 8),
            (b"+5", 1, 6),
            (b"-5", 1, -4),
            (b"00000000000000000000000000000012", 1, 13),
            (b"-0", 0, 0),
            (b"9223372036854775807", 1, -(1 << 63)),
            (b"-9223372036854775808", -1, (1 << 63) - 1),
        ):
            with self.subTest(before):
                client = self.client()
                self.assert_response(client, q(Opcode.SET, b"/n", before) + q(Opcode.ADD, b"/n", amount), i64(after))
                self.assert_response(client, q(Opcode.GET, b"/n"), text(b"%d" % after))

    def test_add_to_a_non_integer_closes_the_connection(self) -> None:
        for value, reason in (
            (b"", "'/n'.*not an integer"),
            (b"x1", "'/n'.*not an integer"),
            (b"- 1", "'/n'.*not an integer"),
            (b" " * 5000, "'/n'.*not an integer"),
            (b"9223372036854775808", "'/n'.*64 bits"),
            (b"-" + b"9" * 5000, "'/n'.*64 bits"),
        ):
            for request in (q(Opcode.ADD, b"/n", 1), q(Opcode.BARRIER, b"/n", 1)):
                with self.subTest(value[:20], opcode=request[:1]):
                    client = self.client()
                    client.feed(q(Opcode.SET, b"/n", value))
                    self.assert_closed(client, request, reason)
                    self.assertEqual(self.space.get(b"/n"), value)

    def test_append_creates_or_extends_a_value(self) -> None:
        client = self.client()
        self.assert_response(client, q(Opcode.APPEND, b"/k", b"ab") + q(Opcode.GET, b"/k"), text(b"ab"))
        client.feed(q(Opcode.APPEND, b"/k", b"c") + q(Opcode.APPEND, b"/k", b"d"))
        self.assert_response(client, q(Opcode.COMPARE_SET, b"/k", b"x", b"y"), text(b"abcd"))
        client.feed(q(Opcode.APPEND, b"/k", b"e"))
        self.assert_response(client, q(Opcode.COMPARE_SET, b"/k", b"abcde", b"y"), text(b"y"))
        self.assertEqual(self.space.stored_bytes, len(b"/ky"))

    def test_compare_set_with_an_empty_value(self) -> None:
        client = self.client()
        self.assert_response(client, q(Opcode.COMPARE_SET, b"/k", b"", b""), text(b""))
        self.assert_response(client, q(Opcode.COMPARE_SET, b"/k", b"", b"x"), text(b"x"))
        self.assert_response(client, q(Opcode.COMPARE_SET, b"/k", b"", b"y"), text(b"x"))

    def test_empty_key_lists_are_accepted(self) -> None:
        request = many(Opcode.CHECK) + many(Opcode.WAIT) + many(Opcode.MULTI_GET) + many(Opcode.MULTI_SET)
        self.assertEqual(sent(self.client().feed(request)), b"\0\0")

    def test_key_set_twice_in_one_query_has_the_later_value(self) -> None:
        client = self.client()
        self.assert_response(
            client, many(Opcode.MULTI_SET, b"/a", b"1", b"/a", b"22") + q(Opcode.GET, b"/a"), text(b"22")
        )
        self.assert_response(client, many(Opcode.MULTI_SET, b"/a", b"") + q(Opcode.GETNUMKEYS), i64(1))
        self.assertEqual(self.space.stored_bytes, 2)

    def test_keys_are_bytes_and_may_be_empty(self) -> None:
        client = self.client()
        self.assert_response(client, q(Opcode.SET, b"", b"\xff") + q(Opcode.GET, b""), text(b"\xff"))
        self.assertEqual(listed(sent(client.feed(q(Opcode.LIST_KEYS)))), [b""])

    def test_validate_may_be_repeated(self) -> None:
        self.assert_response(self.client(), HELLO + q(Opcode.GETNUMKEYS), i64(0))

    def test_first_query_must_be_a_valid_validate(self) -> None:
        for first, reason in (
            (b"\x01", "0x01, not VALIDATE"),
            (b"\x7f", "0x7f, not VALIDATE"),
            (b"\x00\xce\xf7\x85\x3d", "0x3d85f7ce, not 0x3c85f7ce"),
        ):
            with self.subTest(first):
                self.assert_closed(StoreSession(self.space), first, reason)

    def test_torch_2_1_skips_validate_and_has_lower_opcodes(self) -> None:
        session = StoreSession(self.space)
        self.assert_response(session, b"\x03" + i64(5) + b"init/" + i64(1), i64(1))
        self.assert_response(session, b"\x00" + i64(2) + b"/k" + i64(1) + b"v" + b"\x06", i64(2))
        self.assert_response(session, b"\x02" + i64(2) + b"/k", i64(1) + b"v")

    def test_unknown_opcode_closes_after_earlier_replies(self) -> None:
        outcome = self.client().feed(q(Opcode.GETNUMKEYS) + b"\x13")
        self.assertEqual(outcome, StoreEffects([i64(0)], [], outcome.close))
        self.assertRegex(outcome.close or "", "opcode 0x13.*0x00 to 0x12")

    def test_key_spaces_are_isolated(self) -> None:
        self.client().feed(q(Opcode.SET, b"/k", b"old"))
        old, self.space = self.space, KeySpace(lambda: self.now)
        self.assert_response(self.client(), q(Opcode.GET, b"/k"), text(b""))
        self.assertEqual(old.get(b"/k"), b"old")


class TestWaits(StoreCase):
    def waiting_for(self, *keys: bytes) -> StoreSession:
        client = self.client()
        self.assert_response(client, many(Opcode.WAIT, *keys), b"")
        return client

    def woken(self, outcome: StoreEffects) -> list[StoreSession]:
        self.assertEqual({reply for _, reply in outcome.wakeups} - {b"\0"}, set())
        return [client for client, _ in outcome.wakeups]

    def test_every_write_opcode_wakes_all_waiters(self) -> None:
        for request in (
            q(Opcode.SET, b"/k", b""),
            q(Opcode.ADD, b"/k", 1),
            q(Opcode.APPEND, b"/k", b"x"),
            q(Opcode.COMPARE_SET, b"/k", b"", b"x"),
            many(Opcode.MULTI_SET, b"/j", b"", b"/k", b""),
            q(Opcode.BARRIER, b"/k", 1),
        ):
            with self.subTest(request[:1]):
                self.setUp()
                waiters = [self.waiting_for(b"/k") for _ in range(3)]
                self.assertEqual(self.woken(self.client().feed(request)), waiters)
                self.assertEqual((self.space.buffered_bytes, self.space.list_awaited()), (0, []))

    def test_failed_compare_set_wakes_no_waiter(self) -> None:
        self.waiting_for(b"/k")
        self.assertEqual(self.woken(self.client().feed(q(Opcode.COMPARE_SET, b"/k", b"x", b"y"))), [])

    def test_multi_key_wait_needs_all_keys(self) -> None:
        setter, waiter = self.client(), self.waiting_for(b"/a", b"/b", b"/a")
        self.assertEqual(self.woken(setter.feed(q(Opcode.SET, b"/b", b""))), [])
        self.assertEqual(self.woken(setter.feed(q(Opcode.SET, b"/a", b""))), [waiter])

    def test_set_then_deleted_key_satisfies_a_wait(self) -> None:
        setter, waiter = self.client(), self.waiting_for(b"/a", b"/b")
        setter.feed(q(Opcode.SET, b"/a", b"") + q(Opcode.DELETE_KEY, b"/a"))
        self.assertEqual(self.woken(setter.feed(q(Opcode.SET, b"/b", b""))), [waiter])

    def test_waits_on_one_connection_are_independent(self) -> None:
        client, setter = self.waiting_for(b"/a"), self.client()
        self.assert_response(client, many(Opcode.WAIT, b"/b") + q(Opcode.GETNUMKEYS), i64(0))
        self.assertEqual(self.woken(setter.feed(q(Opcode.SET, b"/b", b"") + q(Opcode.SET, b"/a", b""))), [client] * 2)

    def test_connection_that_wakes_itself_is_answered_in_order(self) -> None:
        request = many(Opcode.WAIT, b"/k") + q(Opcode.GET, b"/k") + q(Opcode.ADD, b"/k", 1)
        self.assertEqual(self.client().feed(request), StoreEffects([text(b""), b"\0", i64(1)]))

    def test_canceled_wait_is_never_answered(self) -> None:
        client = self.waiting_for(b"/a", b"/b")
        other = self.waiting_for(b"/a")
        self.assert_response(client, q(Opcode.CANCEL_WAIT), b"\1")
        self.assertEqual(self.woken(self.client().feed(many(Opcode.MULTI_SET, b"/a", b"", b"/b", b""))), [other])
        self.assert_response(client, q(Opcode.CANCEL_WAIT), b"\1")

    def test_wait_may_have_ended_before_it_is_canceled(self) -> None:
        client = self.waiting_for(b"/a")
        self.assertEqual(self.client().feed(q(Opcode.SET, b"/a", b"")), StoreEffects([], [(client, b"\0")]))
        self.assert_response(client, q(Opcode.CANCEL_WAIT), b"\1")

    def test_close_cancels_waits(self) -> None:
        client = self.waiting_for(b"/a", b"/b")
        self.client().feed(q(Opcode.SET, b"/a", b""))
        self.assertEqual(self.space.wait_count, 1)
        client.close()
        client.close()
        self.assertEqual(self.space.wait_count, 0)
        self.assertEqual(self.woken(self.client().feed(q(Opcode.SET, b"/b", b""))), [])
        self.assertEqual((self.space.buffered_bytes, self.space.list_awaited()), (0, []))

    def test_closing_an_old_waiter_keeps_a_new_wait_on_the_same_key(self) -> None:
        old = self.waiting_for(b"/a", b"/b")
        self.client().feed(q(Opcode.SET, b"/a", b"") + q(Opcode.DELETE_KEY, b"/a"))
        new = self.waiting_for(b"/a")
        old.close()
        self.assertEqual(self.woken(self.client().feed(q(Opcode.SET, b"/a", b""))), [new])

    def test_barrier_releases_all_on_the_last_arrival(self) -> None:
        first, second, third = self.client(), self.client(), self.client()
        self.assert_response(first, q(Opcode.BARRIER, b"/bar", 3), b"")
        self.assert_response(second, q(Opcode.BARRIER, b"/bar", 3), b"")
        self.assert_response(second, many(Opcode.CHECK, b"/bar"), b"\0")
        self.assertEqual(
            third.feed(q(Opcode.BARRIER, b"/bar", 3)), StoreEffects([b"\0"], [(first, b"\0"), (second, b"\0")])
        )
        self.assertEqual(sent(first.feed(q(Opcode.BARRIER, b"/bar", 3) + q(Opcode.GET, b"/bar"))), b"\0" + text(b"4"))

    def test_set_releases_an_incomplete_barrier(self) -> None:
        waiter, late = self.waiting_for(b"/bar"), self.client()
        self.assert_response(late, q(Opcode.BARRIER, b"/bar", 9), b"")
        self.assertEqual(self.woken(self.client().feed(q(Opcode.SET, b"/bar", b"0"))), [waiter, late])

    def test_barrier_counts_disconnected_clients(self) -> None:
        client = self.client()
        client.feed(q(Opcode.BARRIER, b"/bar", 2))
        client.close()
        self.assert_response(self.client(), q(Opcode.BARRIER, b"/bar", 2), b"\0")


class TestQueues(StoreCase):
    def test_queue_is_fifo(self) -> None:
        client = self.client()
        client.feed(q(Opcode.QUEUE_PUSH, b"/q", b"1") + q(Opcode.QUEUE_PUSH, b"/q", b""))
        self.assertEqual(sent(client.feed(q(Opcode.QUEUE_LEN, b"/q"))), i64(2))
        self.assertEqual(sent(client.feed(q(Opcode.QUEUE_POP, b"/q"))), i64(2) + text(b"1"))
        self.assertEqual(sent(client.feed(q(Opcode.QUEUE_POP, b"/q"))), i64(1) + text(b""))
        self.assertEqual(sent(client.feed(q(Opcode.QUEUE_POP, b"/q") + q(Opcode.QUEUE_LEN, b"/q"))), i64(0) + i64(0))
        self.assertEqual((self.space.stored_bytes, self.space.items), (0, 0))

    def test_queue_satisfies_check_and_wait_but_is_not_listed(self) -> None:
        client = self.client()
        client.feed(q(Opcode.QUEUE_PUSH, b"/q", b"1"))
        self.assert_response(client, many(Opcode.CHECK, b"/q"), b"\0")
        self.assert_response(client, many(Opcode.WAIT, b"/q"), b"\0")
        self.assert_response(client, q(Opcode.GETNUMKEYS), i64(0))
        self.assertEqual(sent(client.feed(q(Opcode.LIST_KEYS))), i64(0))
        self.assert_response(client, q(Opcode.DELETE_KEY, b"/q"), i64(0))
        client.feed(q(Opcode.QUEUE_POP, b"/q"))
        self.assert_response(client, many(Opcode.CHECK, b"/q"), b"\1")

    def test_wait_skips_a_nonempty_queue(self) -> None:
        client, setter = self.client(), self.client()
        client.feed(q(Opcode.QUEUE_PUSH, b"/q", b"1") + many(Opcode.WAIT, b"/q", b"/k"))
        self.assertEqual(setter.feed(q(Opcode.SET, b"/k", b"")), StoreEffects([], [(client, b"\0")]))

    def test_push_wakes_the_oldest_satisfied_waiter(self) -> None:
        both, first, second, pusher = (self.client() for _ in range(4))
        both.feed(many(Opcode.WAIT, b"/q", b"/k"))
        first.feed(many(Opcode.WAIT, b"/q"))
        second.feed(many(Opcode.WAIT, b"/q"))
        self.assertEqual(pusher.feed(q(Opcode.QUEUE_PUSH, b"/q", b"1")).wakeups, [(first, b"\0")])
        self.assertEqual(pusher.feed(q(Opcode.QUEUE_PUSH, b"/q", b"2")).wakeups, [(second, b"\0")])
        self.assertEqual(pusher.feed(q(Opcode.QUEUE_PUSH, b"/q", b"3")).wakeups, [])
        self.assertEqual(pusher.feed(q(Opcode.SET, b"/k", b"")).wakeups, [(both, b"\0")])

    def test_push_does_not_wake_a_waiter_missing_other_keys(self) -> None:
        client = self.client()
        client.feed(many(Opcode.WAIT, b"/q", b"/k"))
        self.assertEqual(self.client().feed(q(Opcode.QUEUE_PUSH, b"/q", b"1")).wakeups, [])
        self.assertEqual([each.key for each in self.space.list_awaited()], ["/k"])


class TestLimits(StoreCase):
    limits = SMALL

    def test_oversized_length_is_rejected_before_its_payload(self) -> None:
        for request, reason in (
            (b"\x03" + struct.pack("<Q", 17), "a store key of 17 bytes .*limit of 16"),
            (b"\x01" + text(b"/k") + struct.pack("<Q", 65), "a store value of 65 bytes .*limit of 64"),
            (
                b"\x02" + text(b"/k") + text(b"") + struct.pack("<Q", 1 << 63),
                f"a store value of {1 << 63} bytes .*limit of 64",
            ),
            (many(Opcode.CHECK, count=5), "5 keys .*limit of 4"),
            (many(Opcode.WAIT, count=(1 << 64) - 1), f"{(1 << 64) - 1} keys .*limit of 4"),
            (many(Opcode.MULTI_SET, b"/k", b"x" * 65, count=1), "a store value of 65 bytes .*limit of 64"),
        ):
            with self.subTest(reason):
                self.assert_closed(self.client(), request, reason)
        self.assertEqual((self.space.stored_bytes, self.space.buffered_bytes, self.space.key_count), (0, 0, 0))

    def test_sizes_at_the_limits_are_accepted(self) -> None:
        client = self.client()
        self.assert_response(client, q(Opcode.SET, b"k" * 16, b"v" * 64) + many(Opcode.CHECK, *[b"k" * 16] * 4), b"\0")

    def test_bytes_over_the_total_are_refused(self) -> None:
        self.client().feed(many(Opcode.MULTI_SET, b"/a", b"x" * 64, b"/b", b"x" * 64, b"/c", b"x" * 62))
        self.assertEqual(self.space.stored_bytes, 196)
        for request, size in (
            (q(Opcode.SET, b"/d", b"xyz"), 5),
            (q(Opcode.APPEND, b"/d", b"xyz"), 5),
            (q(Opcode.ADD, b"/d", 100), 5),
            (q(Opcode.BARRIER, b"/long", -100), 6),
            (q(Opcode.BARRIER, b"/long", 2), WAIT_BYTES + 5 + 6),
            (q(Opcode.COMPARE_SET, b"/d", b"", b"xyz"), 5),
            (q(Opcode.QUEUE_PUSH, b"/d", b"xyz"), 5),
            (many(Opcode.MULTI_SET, b"/a", b"x" * 61, b"/d", b"x" * 20), 19),
            (many(Opcode.WAIT, b"/long"), WAIT_BYTES + 5),
        ):
            with self.subTest(request[:1]):
                reason = f"{size} bytes to 196 .* 200.*--store-max-bytes"
                self.assert_closed(self.client(), request, reason)
                self.assertEqual(
                    (self.space.stored_bytes, self.space.buffered_bytes, self.space.key_count), (196, 0, 3)
                )

    def test_value_may_not_grow_over_the_total(self) -> None:
        self.client().feed(many(Opcode.MULTI_SET, b"/a", b"x" * 64, b"/b", b"x" * 64, b"/c", b"x" * 58))
        self.assertEqual(self.space.stored_bytes, 192)
        self.client().feed(q(Opcode.SET, b"/a", b"x" * 55) + q(Opcode.SET, b"/d", b"x" * 7))
        self.assertEqual(self.space.stored_bytes, 192)
        reason = "9 bytes to 192 .* 200.*--store-max-bytes"
        self.assert_closed(self.client(), q(Opcode.APPEND, b"/a", b"123456789"), reason)
        self.assertEqual(self.space.get(b"/a"), b"x" * 55)

    def test_full_store_accepts_writes_that_do_not_grow_it(self) -> None:
        client = self.client()
        client.feed(many(Opcode.MULTI_SET, b"/a", b"x" * 64, b"/b", b"x" * 64, b"/c", b"x" * 63, b"/", b"10"))
        self.assertEqual(self.space.stored_bytes, 200)
        self.assert_response(client, q(Opcode.SET, b"/a", b"y" * 64) + q(Opcode.ADD, b"/", -1), i64(9))
        self.assert_response(client, many(Opcode.MULTI_SET, b"/b", b"", b"/c", b"") + q(Opcode.GETNUMKEYS), i64(4))

    def test_keys_over_the_total_are_refused(self) -> None:
        client = self.client()
        client.feed(q(Opcode.QUEUE_PUSH, b"/q", b"") * 3)
        client.feed(q(Opcode.SET, b"/a", b"") + q(Opcode.SET, b"/b", b"") + q(Opcode.SET, b"/c", b""))
        for request in (
            q(Opcode.SET, b"/d", b""),
            q(Opcode.QUEUE_PUSH, b"/q", b""),
            many(Opcode.MULTI_SET, b"/a", b"1", b"/d", b""),
            q(Opcode.BARRIER, b"/d", -2),
        ):
            with self.subTest(request[:1]):
                self.assert_closed(self.client(), request, "6 keys.*--store-max-keys")
        self.assertEqual((self.space.key_count, self.space.items, self.space.get(b"/a")), (3, 3, b""))
        self.assertFalse(client.closed)
        self.assert_response(self.client(), q(Opcode.SET, b"/c", b"new") + many(Opcode.WAIT, b"/c", b"/q"), b"\0")

    def test_append_is_bounded_only_by_the_total_limit(self) -> None:
        client = self.client()
        client.feed(q(Opcode.SET, b"/k", b"x" * 60) + q(Opcode.APPEND, b"/k", b"y" * 60) * 2)
        self.assert_closed(client, q(Opcode.APPEND, b"/k", b"z" * 60), "--store-max-bytes")
        self.assertEqual(self.space.get(b"/k"), b"x" * 60 + b"y" * 120)

    def test_partial_queries_are_charged_until_close(self) -> None:
        client, other = self.client(), self.client()
        pairs = many(Opcode.MULTI_SET, b"/a", b"x" * 64, b"/b", b"x" * 64, count=4)
        self.assertEqual(client.feed(pairs), StoreEffects())
        held = self.space.buffered_bytes
        self.assertEqual(held, len(pairs) - 1)
        self.assert_closed(other, pairs, f"{held} bytes to {held} .* 200.*--store-max-bytes")
        self.assertEqual(self.space.buffered_bytes, held)
        client.close()
        self.assertEqual((self.space.buffered_bytes, self.space.stored_bytes), (0, 0))

    def test_pending_waits_per_client_are_limited(self) -> None:
        self.space = KeySpace(lambda: self.now, StoreLimits())
        for request in (many(Opcode.WAIT, b"/z"), q(Opcode.BARRIER, b"/z", 2)):
            with self.subTest(request[:1]):
                client = self.client()
                client.feed(many(Opcode.WAIT, b"/a") * MAX_WAITS)
                self.assertFalse(client.closed)
                self.assert_closed(client, request, "waits.* 8 ")
                self.assertEqual((self.space.buffered_bytes, self.space.key_count), (0, 0))

    def test_waits_count_toward_the_bytes_until_they_end(self) -> None:
        one = WAIT_BYTES + 2
        self.space = KeySpace(lambda: self.now, StoreLimits(total_bytes=2 * one + 4))
        client, setter = self.client(), self.client()
        for _ in range(3):
            client.feed(many(Opcode.WAIT, b"/a", b"/b"))
            self.assertEqual(self.space.buffered_bytes, 2 * one)
            reason = f"{one} bytes to {2 * one} .* {2 * one + 4}.*--store-max-bytes"
            self.assert_closed(self.client(), many(Opcode.WAIT, b"/a"), reason)
            setter.feed(many(Opcode.MULTI_SET, b"/a", b"", b"/b", b""))
            setter.feed(q(Opcode.DELETE_KEY, b"/a") + q(Opcode.DELETE_KEY, b"/b"))
        self.assertFalse(client.closed)
        self.assertEqual((self.space.stored_bytes, self.space.buffered_bytes), (0, 0))

    def test_barrier_needs_room_for_its_wait_and_its_count_together(self) -> None:
        size = WAIT_BYTES + len("/d") + len("/d1")
        for total, waits in ((size, True), (size - 1, False)):
            self.space = KeySpace(lambda: self.now, StoreLimits(total_bytes=total))
            self.assertEqual(self.client().feed(q(Opcode.BARRIER, b"/d", 2)).close is None, waits)
            self.assertEqual((bool(self.space.buffered_bytes), self.space.key_count), (waits, int(waits)))

    def test_protocol_error_does_not_affect_other_clients(self) -> None:
        self.space = KeySpace(lambda: self.now, StoreLimits())
        waiter = self.client()
        waiter.feed(many(Opcode.WAIT, b"/k"))
        outcome = self.client().feed(q(Opcode.SET, b"/k", b"1") + b"\xff")
        self.assertEqual(outcome.wakeups, [(waiter, b"\0")])
        self.assertIsNotNone(outcome.close)
        self.assert_response(waiter, q(Opcode.GET, b"/k"), text(b"1"))


class TestBigValues(StoreCase):
    def test_segmented_value_is_reassembled(self) -> None:
        value = bytes(range(256)) * (8 * MIB // 256)
        request = q(Opcode.SET, b"/k", value) + q(Opcode.GETNUMKEYS)
        for size in (65536, GATHER_BYTES - 1, 1000, len(request) - 3):
            with self.subTest(size):
                client = self.client()
                responses = [sent(client.feed(request[at : at + size])) for at in range(0, len(request), size)]
                self.assertEqual(b"".join(responses), i64(1))
                self.assertTrue(self.space.get(b"/k") == value)

    def test_large_value_is_sent_without_a_copy(self) -> None:
        client = self.client()
        client.feed(q(Opcode.SET, b"/k", b"x" * (MAX_COPY_BYTES + 1)))
        replies = client.feed(q(Opcode.GET, b"/k")).replies
        self.assertEqual(replies[0], struct.pack("<Q", MAX_COPY_BYTES + 1))
        self.assertIs(replies[1], self.space.get(b"/k"))

    def test_declared_length_allocates_no_memory(self) -> None:
        value = b"\x01" + text(b"/k") + struct.pack("<Q", 8 * MIB) + b"x" * 100
        keys = many(Opcode.WAIT, b"/k", count=128 * 1024)
        pairs = many(Opcode.MULTI_SET, b"/k", b"v", count=128 * 1024)
        for request in (value, keys, pairs):
            client = self.client()
            tracemalloc.start()
            client.feed(request)
            grown = tracemalloc.get_traced_memory()[0]
            tracemalloc.stop()
            self.assertLess(grown, 8 * 1024)

    def test_segments_are_not_recopied(self) -> None:
        client = self.client()
        segments = [bytes(65536) for _ in range(127)]
        client.feed(b"\x01" + text(b"/k") + struct.pack("<Q", 8 * MIB))
        tracemalloc.start()
        for segment in segments:
            client.feed(segment)
        grown = tracemalloc.get_traced_memory()[1]
        tracemalloc.stop()
        self.assertLess(grown, MIB)
        self.assertEqual(self.space.buffered_bytes, 127 * 65536 + len(b"/k") + 16)

    @mock.patch("flodl_tw.core.store.wire.GATHER_BYTES", 1600)
    def test_tiny_segments_are_coalesced(self) -> None:
        client = self.client()
        client.feed(b"\x01" + text(b"/k") + struct.pack("<Q", MIB))
        tracemalloc.start()
        for at in range(2000):
            client.feed(b"%03d" % (at % 1000))
        grown = tracemalloc.get_traced_memory()[0]
        tracemalloc.stop()
        self.assertLess(grown, 20_000)
        self.assertEqual(self.space.buffered_bytes, 6000 + len(b"/k") + 16)

    def test_large_replies_are_produced_one_per_feed(self) -> None:
        client = self.client()
        client.feed(q(Opcode.SET, b"/k", bytes(MIB)))
        outcome = client.feed(q(Opcode.GET, b"/k") * 3)
        seen = 0
        while outcome.has_more:
            seen += 1
            self.assertEqual(len(sent(outcome)), 8 + MIB)
            self.assertGreater(self.space.buffered_bytes, 0)
            outcome = client.feed(b"")
        self.assertEqual((seen, len(sent(outcome)), self.space.buffered_bytes), (2, 8 + MIB, 0))

    def test_final_large_reply_clears_has_more(self) -> None:
        client = self.client()
        client.feed(q(Opcode.SET, b"/k", bytes(MAX_BYTES_PER_FEED)))
        self.assertFalse(client.feed(q(Opcode.GET, b"/k")).has_more)


class TestLists(StoreCase):
    def all_parts(self, client: StoreSession, request: bytes) -> list[bytes]:
        outcome = client.feed(request)
        parts = [sent(outcome)]
        while outcome.has_more:
            outcome = client.feed(b"")
            parts.append(sent(outcome))
        return parts

    def test_list_keys_streams_a_snapshot(self) -> None:
        client, other = self.client(), self.client()
        keys = [b"/" + b"%090d" % number for number in range(25_000)]
        self.space.set_all(dict.fromkeys(keys, b""))
        outcome = client.feed(q(Opcode.LIST_KEYS))
        first = sent(outcome)
        self.assertTrue(outcome.has_more)
        self.assertLess(len(first), 2 * MAX_BYTES_PER_FEED)
        # Unsent keys are charged, because the snapshot keeps them alive after deletion.
        self.assertGreater(self.space.buffered_bytes, 91 * len(keys))
        other.feed(q(Opcode.SET, b"/new", b"") + q(Opcode.DELETE_KEY, keys[-1]))
        rest = self.all_parts(client, b"")
        self.assertGreater(len(rest), 1)
        self.assertEqual(listed(first + b"".join(rest)), sorted(keys))
        self.assertEqual(self.space.buffered_bytes, 0)
        self.assertEqual(listed(b"".join(self.all_parts(client, q(Opcode.LIST_KEYS)))), sorted([*keys[:-1], b"/new"]))

    def test_reply_order_is_kept_after_list_keys(self) -> None:
        client = self.client()
        self.space.set_all({b"/" + b"%090d" % number: b"" for number in range(4000)})
        parts = self.all_parts(client, q(Opcode.LIST_KEYS) + q(Opcode.GETNUMKEYS))
        self.assertEqual(parts[-1][-8:], i64(4000))
        self.assertEqual(len(b"".join(parts)), 8 + 4000 * 99 + 8)

    def test_list_keys_may_exceed_the_keys_per_query(self) -> None:
        self.space = KeySpace(lambda: self.now, StoreLimits(keys_a_query=4))
        self.space.set_all({b"/%d" % number: b"" for number in range(5)})
        keys = b"".join(text(b"/%d" % number) for number in range(5))
        self.assertEqual(b"".join(self.client().feed(q(Opcode.LIST_KEYS)).replies), i64(5) + keys)

    def test_multi_get_of_a_repeated_key_uses_bounded_memory(self) -> None:
        for size in (2000, MAX_COPY_BYTES + 1, 100_000):
            with self.subTest(size):
                client, value = self.client(), bytes(range(250)) * (size // 250) + bytes(size % 250)
                client.feed(q(Opcode.SET, b"/k", value))
                count = 40 * MAX_BYTES_PER_FEED // size
                tracemalloc.start()
                self.addCleanup(tracemalloc.stop)
                outcome = client.feed(many(Opcode.MULTI_GET, *[b"/k"] * count) + q(Opcode.GETNUMKEYS))
                self.assertTrue(outcome.has_more)
                self.assertGreaterEqual(self.space.buffered_bytes, 2 * count)
                response = bytearray(sent(outcome))
                while outcome.has_more:
                    self.assertLess(tracemalloc.get_traced_memory()[0] - len(response), 4 * MIB)
                    outcome = client.feed(b"")
                    self.assertLess(len(sent(outcome)), MAX_BYTES_PER_FEED + 32 * MAX_COPY_BYTES + 8)
                    response += sent(outcome)
                tracemalloc.stop()
                self.assertTrue(response == text(value) * count + i64(1))
                self.assertEqual(self.space.buffered_bytes, 0)

    def test_close_during_a_reply_frees_buffers(self) -> None:
        client = self.client()
        client.feed(q(Opcode.SET, b"/k", bytes(1000)))
        client.feed(many(Opcode.MULTI_GET, *[b"/k"] * 10_000))
        self.assertGreater(self.space.buffered_bytes, 20_000)
        client.close()
        self.assertEqual(self.space.buffered_bytes, 0)


class TestBatching(StoreCase):
    def test_queries_per_feed_are_limited(self) -> None:
        client = self.client()
        outcome = client.feed(q(Opcode.GETNUMKEYS) * (2 * MAX_QUERIES_PER_FEED + 1))
        for count, more in ((MAX_QUERIES_PER_FEED, True), (MAX_QUERIES_PER_FEED, True), (1, False)):
            self.assertEqual((sent(outcome), outcome.has_more), (i64(0) * count, more))
            outcome = client.feed(b"")
        self.assertEqual(outcome, StoreEffects())

    def test_exactly_one_batch_clears_has_more(self) -> None:
        self.assertFalse(self.client().feed(q(Opcode.GETNUMKEYS) * MAX_QUERIES_PER_FEED).has_more)

    def test_partial_query_clears_has_more(self) -> None:
        client = self.client()
        outcome = client.feed(q(Opcode.GETNUMKEYS) * MAX_QUERIES_PER_FEED + q(Opcode.GET, b"/k")[:-1])
        self.assertTrue(outcome.has_more)
        self.assertEqual(client.feed(b""), StoreEffects())
        self.assert_response(client, b"k", text(b""))


class TestIntrospection(StoreCase):
    def test_awaited_keys_have_client_count_and_age(self) -> None:
        for _ in range(4):
            self.client().feed(many(Opcode.WAIT, b"/worker/0/ready"))
            self.now += 10
        self.client().feed(many(Opcode.WAIT, b"/\xff", b"/worker/0/ready"))
        self.now += 1
        self.assertEqual(
            self.space.list_awaited(), [AwaitedKey("/worker/0/ready", 5, 41.0), AwaitedKey("/\\xff", 1, 1.0)]
        )
        self.assertEqual(self.space.list_awaited(1), [AwaitedKey("/worker/0/ready", 5, 41.0)])

    def test_wait_age_follows_the_oldest_remaining_waiter(self) -> None:
        first = self.client()
        first.feed(many(Opcode.WAIT, b"/x"))
        for key in (b"/y", b"/x"):
            self.now += 10
            self.client().feed(many(Opcode.WAIT, key))
        self.assertEqual(self.space.list_awaited(), [AwaitedKey("/x", 2, 20.0), AwaitedKey("/y", 1, 10.0)])
        first.close()
        self.assertEqual(self.space.list_awaited(), [AwaitedKey("/y", 1, 10.0), AwaitedKey("/x", 1, 0.0)])

    def test_wait_age_is_never_negative(self) -> None:
        self.client().feed(many(Opcode.WAIT, b"/k"))
        self.now -= 5
        self.assertEqual(self.space.list_awaited(), [AwaitedKey("/k", 1, 0.0)])

    def test_worker_count_comes_from_the_init_key(self) -> None:
        self.assertEqual(self.space.workers, 0)
        for _ in range(3):
            self.client().feed(q(Opcode.ADD, b"init/", 1))
        self.assertEqual(self.space.workers, 3)
        self.client().feed(q(Opcode.SET, b"init/", b"many"))
        self.assertEqual(self.space.workers, 0)

    def test_peers_are_found_in_wakeups(self) -> None:
        client = self.client("the peer")
        client.feed(many(Opcode.WAIT, b"/k"))
        ((woken, _),) = self.client().feed(q(Opcode.SET, b"/k", b"")).wakeups
        self.assertEqual(woken.peer, "the peer")

    def test_long_key_is_truncated_in_errors(self) -> None:
        with self.assertRaises(StoreError) as raised:
            parse_counter(b"/" + b"k" * 5000, b"x")
        self.assertLess(len(str(raised.exception)), 200)


PARTS = st.binary(max_size=12)
QUERIES = st.one_of(
    st.builds(lambda key, value: q(Opcode.SET, key, value), PARTS, st.binary(max_size=40)),
    st.builds(lambda *parts: q(Opcode.COMPARE_SET, *parts), PARTS, PARTS, PARTS),
    st.builds(lambda key, value: q(Opcode.BARRIER, key, value), PARTS, st.integers(-9, 9)),
    st.builds(lambda keys: many(Opcode.CHECK, *keys), st.lists(PARTS, max_size=6)),
    st.builds(lambda keys: many(Opcode.MULTI_SET, *keys, *keys), st.lists(PARTS, max_size=4)),
    st.just(q(Opcode.LIST_KEYS)),
    st.just(b"\x0dpid!"),
)


class TestReader(unittest.TestCase):
    @given(st.lists(QUERIES, max_size=12), st.lists(st.integers(1, 60), min_size=1, max_size=8))
    def test_any_split_gives_the_same_queries(self, queries: list[bytes], sizes: list[int]) -> None:
        stream = HELLO + b"".join(queries)
        complete = QueryReader(StoreLimits())
        complete.feed(stream)
        wanted = list(iter(complete.next_query, None))
        self.assertEqual(len(wanted), len(queries) + 1)
        self.assertEqual(complete.buffered_bytes, 0)
        reader, at, turn = QueryReader(StoreLimits()), 0, 0
        found: list[Query] = []
        while at < len(stream):
            size = sizes[turn % len(sizes)]
            reader.feed(stream[at : at + size])
            found += iter(reader.next_query, None)
            self.assertLessEqual(reader.buffered_bytes, at + size)
            at, turn = at + size, turn + 1
        self.assertEqual((found, reader.buffered_bytes), (wanted, 0))

    def test_values_at_the_gather_threshold(self) -> None:
        for length in (GATHER_BYTES, GATHER_BYTES + 1):
            value = bytes(length)
            stream = HELLO + q(Opcode.COMPARE_SET, b"/k", value, value) + q(Opcode.QUEUE_PUSH, b"/k", value)
            for split in (14, 24, 25, 32, 33, 34, length, length + 33, length + 41, length + 42, len(stream) - 1):
                with self.subTest(length, split=split):
                    reader = QueryReader(StoreLimits())
                    found = []
                    for piece in (stream[:split], stream[split:]):
                        reader.feed(piece)
                        found += list(iter(reader.next_query, None))[-3:]
                    self.assertEqual([query[0] for query in found], [0, 2, 14])
                    self.assertEqual([len(part) for part in found[1][1]], [2, length, length])
                    self.assertTrue(found[2][1][1] == value)
