"""Limits and eviction order for pending connections."""

from __future__ import annotations

import random
from collections import Counter
from dataclasses import dataclass
from unittest import mock

from twisted.internet.task import Clock

from flodl_tw.core.addresses import classify
from flodl_tw.core.wire.framing import FRAME_MAGIC, JOIN_MAGIC
from flodl_tw.limits import FULL_GRACE
from flodl_tw.mux.pending import PendingConnections
from flodl_tw.testing import ClockedController
from tests.support.in_memory import InMemoryTestCase, join_hosts


@dataclass(eq=False)
class FakeConnection:
    peer: str
    since: float = 0.0

    @property
    def from_loopback(self) -> bool:
        return classify(self.peer).loopback


class ReferenceModel:
    """A brute-force model of ``PendingConnections``."""

    def __init__(self, clock: Clock, limit: int, limit_per_host: int) -> None:
        self.clock = clock
        self.limit = limit
        self.limit_per_host = limit_per_host
        self.conns: list[FakeConnection] = []

    def count(self, peer: str) -> int:
        return sum(conn.peer == peer for conn in self.conns)

    def add(self, conn: FakeConnection) -> set[FakeConnection | None]:
        """Add a connection and return the valid eviction choices."""
        conn.since = self.clock.seconds()
        self.conns.append(conn)
        own = self.count(conn.peer)
        if not conn.from_loopback and own > self.limit_per_host:
            return {self.oldest(conn.peer, own > 8 * self.limit_per_host)}
        if len(self.conns) > self.limit:
            counts = Counter(conn.peer for conn in self.conns)
            largest = max(counts.values())
            busiest = [peer for peer, count in counts.items() if count == largest]
            return {self.oldest(peer, len(self.conns) > 8 * self.limit) for peer in busiest}
        return {None}

    def oldest(self, peer: str, include_young: bool) -> FakeConnection | None:
        first = next(conn for conn in self.conns if conn.peer == peer)
        return first if include_young or self.clock.seconds() - first.since >= 1.0 else None

    def remove(self, conn: FakeConnection) -> bool:
        if conn not in self.conns:
            return False
        self.conns.remove(conn)
        return True


class PendingConnectionsTests(InMemoryTestCase):
    def setUp(self) -> None:
        super().setUp()
        self.clock = Clock()

    def create(self, limit: int, limit_per_host: int) -> PendingConnections:
        return PendingConnections(self.clock.seconds, limit, limit_per_host)

    def test_no_eviction_within_limits(self) -> None:
        pending = self.create(4, 3)
        for peer in ("10.0.0.1", "10.0.0.1", "10.0.0.1", "10.0.0.2"):
            self.assertIsNone(pending.add(FakeConnection(peer)))
            self.clock.advance(10)
        self.assertEqual(len(pending), 4)

    def test_address_limit_evicts_oldest_of_that_address(self) -> None:
        pending = self.create(100, 2)
        other, first, second, third = (
            FakeConnection(peer) for peer in ("10.0.0.9", "10.0.0.1", "10.0.0.1", "10.0.0.1")
        )
        for conn in (other, first, second):
            self.assertIsNone(pending.add(conn))
            self.clock.advance(1)
        self.assertIs(pending.add(third), first)

    def test_total_limit_evicts_oldest_of_busiest_address(self) -> None:
        pending = self.create(4, 100)
        other, first, second, third = (
            FakeConnection(peer) for peer in ("10.0.0.9", "10.0.0.1", "10.0.0.1", "10.0.0.1")
        )
        for conn in (other, first, second, third):
            self.assertIsNone(pending.add(conn))
            self.clock.advance(1)
        self.assertIs(pending.add(FakeConnection("10.0.0.7")), first)

    def test_connection_is_not_evicted_in_first_second(self) -> None:
        pending = self.create(100, 2)
        first = FakeConnection("10.0.0.1")
        pending.add(first)
        pending.add(FakeConnection("10.0.0.1"))
        self.clock.advance(0.999)
        self.assertIsNone(pending.add(FakeConnection("10.0.0.1")))
        self.clock.advance(0.001)
        self.assertIs(pending.add(FakeConnection("10.0.0.1")), first)

    def test_minimum_age_is_ignored_above_eight_times_limit(self) -> None:
        for limit, limit_per_host, max_open in ((3, 100, 24), (100, 2, 16)):
            pending = self.create(limit, limit_per_host)
            conns = [FakeConnection("10.0.0.1") for _ in range(max_open + 1)]
            for conn in conns[:-1]:
                self.assertIsNone(pending.add(conn))
            self.assertIs(pending.add(conns[-1]), conns[0])

    def test_loopback_is_exempt_only_from_address_limit(self) -> None:
        for peer in ("127.0.0.1", "127.9.9.9", "::1"):
            pending = self.create(6, 2)
            first = FakeConnection(peer)
            self.assertIsNone(pending.add(first))
            for _ in range(5):
                self.clock.advance(2)
                self.assertIsNone(pending.add(FakeConnection(peer)))
            self.assertIs(pending.add(FakeConnection(peer)), first)

    def test_remove_returns_false_for_unknown_connection(self) -> None:
        pending = self.create(4, 4)
        conn = FakeConnection("10.0.0.1")
        pending.add(conn)
        self.assertFalse(pending.remove(FakeConnection("10.0.0.1")))
        self.assertFalse(pending.remove(FakeConnection("10.0.0.2")))
        self.assertTrue(pending.remove(conn))
        self.assertFalse(pending.remove(conn))
        self.assertEqual(len(pending), 0)

    def test_removal_during_iteration_is_safe(self) -> None:
        pending = self.create(100, 100)
        for number in range(20):
            pending.add(FakeConnection(f"10.0.0.{number % 3}"))
        for conn in pending:
            self.assertTrue(pending.remove(conn))
        self.assertEqual(list(pending), [])

    def test_random_operations_match_reference_model(self) -> None:
        peers = ("10.0.0.1", "10.0.0.2", "10.0.0.3", "127.0.0.1")
        for seed in range(40):
            rng = random.Random(seed)
            caps = rng.randint(1, 12), rng.randint(1, 5)
            pending = self.create(*caps)
            naive = ReferenceModel(self.clock, *caps)
            removed: list[FakeConnection] = []
            for step in range(200):
                context = f"seed {seed}, step {step}, caps {caps}"
                self.clock.advance(rng.choice((0, 0, 0.3, 1)))
                action = rng.random()
                if action < 0.6:
                    conn = FakeConnection(rng.choice(peers))
                    victim = pending.add(conn)
                    self.assertIn(victim, naive.add(conn), context)
                else:
                    pool = naive.conns if action < 0.95 else removed
                    victim = rng.choice(pool) if pool else None
                if victim is not None:
                    self.assertEqual(pending.remove(victim), naive.remove(victim), context)
                    removed.append(victim)
                self.assertEqual(len(pending), len(naive.conns), context)
            self.assertEqual(set(pending), set(naive.conns))


class MuxLimitTests(InMemoryTestCase):
    def test_evicted_connection_is_closed_and_logged(self) -> None:
        harness = ClockedController(max_pending_per_host=2)
        conns = [harness.dial("10.0.0.1", port=port) for port in (41, 42)]
        harness.clock.advance(1)
        conns.append(harness.dial("10.0.0.1", port=43))
        harness.turn()
        self.assertEqual([conn.closed for conn in conns], [True, False, False])
        self.assertEqual(harness.ends(), {"crowded-out": 1})
        self.line("10.0.0.1:41", "too many")

    def test_descriptor_limit_evicts_pending_connections(self) -> None:
        with mock.patch("flodl_tw.net.sockets.get_descriptor_limit", return_value=24):
            harness = ClockedController()
        # The limit is 12 connections, and the accept batch is 4.
        host = harness.dial("10.0.0.1")
        host.join()
        silent = [harness.dial("10.0.0.9", port=number) for number in range(10)]
        http_client = harness.dial("10.0.0.2")
        self.assertFalse(harness.endpoint.port.accepting)
        harness.clock.advance(FULL_GRACE)
        harness.turn()
        self.assertEqual([conn.closed for conn in silent], [True] * 4 + [False] * 6)
        self.assertEqual((host.closed, http_client.closed), (False, False))
        self.assertTrue(harness.endpoint.port.accepting)
        self.assertEqual(harness.ends(), {"crowded-out": 4})

    def test_descriptor_limit_does_not_evict_members(self) -> None:
        with mock.patch("flodl_tw.net.sockets.get_descriptor_limit", return_value=24):
            harness = ClockedController()
        hosts = join_hosts(harness, 12)
        harness.clock.advance(1)
        harness.turn()
        self.assertFalse(harness.endpoint.port.accepting)
        self.assertFalse(any(host.closed for host in hosts))

    def test_member_and_completed_request_are_not_pending(self) -> None:
        harness = ClockedController(max_pending_per_host=1)
        member = harness.dial("10.0.0.1")
        member.join()
        self.assertEqual(len(harness.front.pending), 0)
        for _ in range(3):
            harness.clock.advance(1)
            http_client = harness.dial("10.0.0.1")
            http_client.send(b"GET /state.json HTTP/1.1\r\nHost: x\r\n\r\n")
            harness.turn()
            self.assertTrue(http_client.received().startswith(b"HTTP/1.1 200 OK\r\n"))
        self.assertFalse(member.closed)
        self.assertEqual(harness.ends(), {})

    def test_incomplete_hello_and_request_are_pending(self) -> None:
        harness = ClockedController()
        harness.dial().send(JOIN_MAGIC + FRAME_MAGIC)
        harness.dial().send(b"GET / HTTP/1.1\r\n")
        harness.dial().send(b"GE")
        harness.dial()
        self.assertEqual(len(harness.front.pending), 4)

    def test_ipv4_mapped_peer_shares_the_cap_of_its_ipv4(self) -> None:
        harness = ClockedController(max_pending_per_host=1)
        first = harness.dial("::ffff:10.0.0.1")
        harness.clock.advance(1)
        harness.dial("10.0.0.1")
        harness.turn()
        self.assertTrue(first.closed)

    def test_burst_above_limit_is_admitted(self) -> None:
        harness = ClockedController(max_pending=8, max_pending_per_host=4)
        conns = [harness.dial("10.0.0.1", port=1000 + number) for number in range(32)]
        for number, conn in enumerate(conns):
            self.assertEqual(conn.join(host=f"h{number}").ranks, (number,))
        self.assertEqual(harness.ends(), {})
