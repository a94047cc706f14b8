"""Admission, eviction and status of a world's store."""

from __future__ import annotations

import unittest

from twisted.internet.task import Clock

from flodl_tw.core.addresses import classify
from flodl_tw.core.membership.constraints import Offer
from flodl_tw.core.membership.ledger import Ledger
from flodl_tw.core.store.session import StoreSession
from flodl_tw.core.store.waits import WAIT_BYTES
from flodl_tw.core.store.wire import Opcode, StoreLimits
from flodl_tw.core.store.world_store import MAX_LISTED_WAITS, WorldStore
from flodl_tw.testing import make_hello
from tests.unit.core.store.queries import HELLO, many, q


class Client:
    def __init__(self) -> None:
        self.eviction_reason = ""

    def evict(self, reason: str, *, warn: bool = True) -> None:
        self.eviction_reason = reason


class WorldStoreTestCase(unittest.TestCase):
    limits = StoreLimits()

    def store(self, *addresses: str) -> WorldStore:
        ledger = Ledger()
        for number, address in enumerate(addresses or ("10.0.0.1",)):
            ledger.admit(Offer(make_hello(f"h{number}", 4), 4, address), 0.0)
        self.clock = Clock()
        members = [member for member, _ in ledger.roster()]
        return WorldStore(members, 4 * len(members), self.clock.seconds, self.limits)

    def client(self, store: WorldStore, data: bytes = b"") -> StoreSession:
        connection = StoreSession(store.keys)
        self.assertIsNone(connection.feed(HELLO + data).close)
        return connection


class TestAdmission(WorldStoreTestCase):
    def test_address_is_admitted_however_it_is_written(self) -> None:
        store = self.store("10.0.0.1", "fd00::1", "fe80::1%eth0")
        for address, expected in (
            ("10.0.0.1", True),
            ("::ffff:10.0.0.1", True),
            ("fd00:0:0::1", True),
            ("fe80::1%eth0", True),
            ("fe80::1%eth1", False),
            ("fe80::1", False),
            ("10.0.0.2", False),
            ("fd00::2", False),
            ("127.0.0.1", False),
            ("::1", False),
        ):
            with self.subTest(address):
                self.assertIs(store.admits(classify(address)), expected)

    def test_host_on_loopback_admits_all_of_loopback(self) -> None:
        for joined in ("127.0.0.1", "::1"):
            store = self.store("10.0.0.1", joined)
            for address, expected in (("127.0.0.1", True), ("127.1.2.3", True), ("::1", True), ("10.0.0.2", False)):
                with self.subTest(joined=joined, address=address):
                    self.assertIs(store.admits(classify(address)), expected)


class TestReads(WorldStoreTestCase):
    limits = StoreLimits(total_bytes=125)

    def test_oldest_readers_are_evicted_and_shared_values_count_once(self) -> None:
        store = self.store()
        a, b, c, d = (Client() for _ in range(4))
        old, new, newest = bytes(100), bytes([1]) * 100, bytes([2]) * 100
        for client, value in ((a, old), (b, old), (c, new)):
            store.track_read(client, value)
        self.assertEqual(list(store.unread), [a, b, c])
        store.track_read(d, newest)
        self.assertEqual(list(store.unread), [c, d])
        self.assertIn("slowest reader", a.eviction_reason)
        self.assertEqual([bool(client.eviction_reason) for client in (a, b, c, d)], [True, True, False, False])

    def test_new_read_releases_the_previous_value(self) -> None:
        store, client, other = self.store(), Client(), Client()
        store.track_read(client, bytes(100))
        store.track_read(other, bytes([1]) * 100)
        for number in range(3):
            store.track_read(client, bytes([number]) * 100)
        self.assertEqual((client.eviction_reason, other.eviction_reason), ("", ""))
        self.assertEqual(list(store.unread), [other, client])


class TestView(WorldStoreTestCase):
    def test_empty_store(self) -> None:
        store = self.store()
        self.assertEqual(
            store.view(),
            {
                "world_size": 4,
                "connected": 0,
                "workers": 0,
                "keys": 0,
                "queue_items": 0,
                "bytes": 0,
                "held_bytes": 0,
                "max_keys": 1_000_000,
                "max_bytes": 268_435_456,
                "waiting": [],
            },
        )

    def test_view_includes_pending_waits(self) -> None:
        store = self.store("10.0.0.1", "10.0.0.2")
        store.clients.update(Client() for _ in range(4))
        for _ in range(4):
            self.client(store, q(Opcode.ADD, b"init/", 1) + many(Opcode.WAIT, b"/worker/0/ready"))
            self.clock.advance(10)
        self.client(store, q(Opcode.QUEUE_PUSH, b"/q", b"item") + many(Opcode.WAIT, b"/other"))
        view = store.view()
        self.assertEqual(
            (view["workers"], view["keys"], view["queue_items"], view["connected"]),
            (4, 1, 1, 4),
        )
        self.assertEqual(view["bytes"], len("init/4") + len("/qitem"))
        self.assertEqual(view["held_bytes"], len("/other") + 4 * len("/worker/0/ready") + 5 * WAIT_BYTES)
        self.assertEqual(
            view["waiting"],
            [
                {"key": "/worker/0/ready", "clients": 4, "seconds": 40},
                {"key": "/other", "clients": 1, "seconds": 0},
            ],
        )

    def test_only_the_oldest_waits_are_listed(self) -> None:
        store = self.store()
        for number in range(MAX_LISTED_WAITS + 5):
            self.client(store, many(Opcode.WAIT, b"/%d" % number))
            self.clock.advance(1)
        self.assertEqual([each["key"] for each in store.view()["waiting"]], [f"/{n}" for n in range(MAX_LISTED_WAITS)])

    def test_long_key_is_not_truncated(self) -> None:
        store = self.store()
        self.client(store, many(Opcode.WAIT, b"/" + b"k" * 5000))
        self.assertEqual(store.view()["waiting"][0]["key"], "/" + "k" * 5000)

    def test_binary_key_is_escaped(self) -> None:
        store = self.store()
        self.client(store, many(Opcode.WAIT, b"/\xff\x00"))
        self.assertEqual(store.view()["waiting"][0]["key"], "/\\xff\x00")
