"""The store channel: admission, key isolation, limits and backpressure."""

from __future__ import annotations

import contextlib
import gc
import ssl
from typing import Any
from weakref import ref

from OpenSSL.crypto import X509, PKey
from twisted.internet.address import IPv4Address, UNIXAddress
from twisted.internet.ssl import CertificateOptions
from twisted.logger import LogLevel
from twisted.protocols.tls import TLSMemoryBIOFactory

from flodl_tw.channels.store import CHUNK_BYTES, MAX_IMMEDIATE_WAKEUPS
from flodl_tw.core.run.settings import AfterRun
from flodl_tw.core.store.session import MAX_QUERIES_PER_FEED
from flodl_tw.core.store.wire import Opcode, StoreLimits
from flodl_tw.core.wire.extensions import CanRestart, Ready
from flodl_tw.core.wire.framing import STORE_MAGIC
from flodl_tw.mux.capacity import Capacity
from flodl_tw.testing import ClockedController, FakeDial, FakeTransport
from tests.support.certificates import self_signed
from tests.support.in_memory import run_iterations
from tests.unit.channels.store_channel import MIB, PING, PONG, StoreTestCase, store_settings
from tests.unit.core.store.queries import HELLO, i64, listed, many, q, text

OK = b"\0"


class TestAdmission(StoreTestCase):
    def test_only_member_addresses_are_admitted(self) -> None:
        harness = self.create_harness()
        for address in ("10.0.0.1", "10.0.0.2", "::ffff:10.0.0.2"):
            self.assert_admitted(harness, address)
        for address in ("10.0.0.3", "fd00::1", "127.0.0.1", "::1"):
            self.assert_refused(harness, address, "only hosts")

    def test_refusal_lists_hosts_without_connected_ranks(self) -> None:
        harness = self.create_harness()
        self.assert_admitted(harness, "10.0.0.1")
        self.assert_refused(harness, "fd00::2", "may be another address", "from 'h1' at 10.0.0.2, so", "MASTER_ADDR")
        self.assert_admitted(harness, "10.0.0.2")
        client = self.client(harness, "fd00::3")
        self.assertTrue(client.transport.aborted)
        self.assertNotIn("may be another address", self.lines()[-1])

    def test_loopback_is_admitted_if_a_member_uses_it(self) -> None:
        harness = self.create_harness("127.0.0.1", "10.0.0.2")
        for address in ("127.0.0.1", "127.0.0.2", "::1", "10.0.0.2"):
            self.assert_admitted(harness, address)
        self.assert_refused(harness, "10.0.0.1")

    def test_client_is_refused_before_formation(self) -> None:
        harness = ClockedController(store_settings(target_ranks=2))
        harness.dial("10.0.0.1").join()
        harness.turn()
        self.assert_refused(harness, "10.0.0.1", "no world")

    def test_window_that_failed_never_had_a_store(self) -> None:
        harness = ClockedController(store_settings(target_ranks=2))
        harness.dial("10.0.0.1").join()
        harness.turn()
        harness.controller.run.abort("enough", "127.0.0.1")
        harness.turn()
        self.assertEqual(harness.state()["phase"], "failed")
        self.assert_refused(harness, "10.0.0.1")

    def test_departed_host_is_refused(self) -> None:
        harness = ClockedController(store_settings(target_ranks=2))
        departed = harness.dial("10.0.0.3")
        departed.join(host="departed")
        departed.hang_up()
        self.world(harness, "10.0.0.1", "10.0.0.2")
        self.assert_refused(harness, "10.0.0.3", "only hosts")

    def test_store_is_open_until_last_host_disconnects(self) -> None:
        harness = self.create_harness()
        for link in self.links:
            self.assert_admitted(harness, "10.0.0.1")
            link.send(link.talk.encode_exit(link.talk.ranks[0]))
            link.hang_up()
            harness.turn()
        self.assertEqual(harness.state()["phase"], "done")
        self.assert_refused(harness, "10.0.0.1", "have all left")

    def test_failed_run_keeps_store_while_hosts_are_connected(self) -> None:
        harness = ClockedController(store_settings(target_ranks=2))
        for number in (1, 2):
            harness.dial(f"10.0.0.{number}", reads=False).join(host=f"h{number}")
        harness.turn()
        harness.controller.run.abort("enough", "127.0.0.1")
        harness.turn()
        self.assertEqual(harness.state()["phase"], "failed")
        self.assert_admitted(harness, "10.0.0.2")
        harness.clock.advance(2)
        harness.turn()
        self.assert_refused(harness, "10.0.0.2", "have all left")

    def test_disabled_store_drops_clients(self) -> None:
        harness = self.create_harness(limits=None)
        client = self.client(harness)
        harness.turn()
        self.assertTrue(client.closed)
        self.line("dropped 10.0.0.1:5000", "store channel")
        self.assertEqual(dict(harness.ends()), {"unserved-channel": 1})


class TestConnectionLimits(StoreTestCase):
    def test_connections_are_limited_per_address(self) -> None:
        harness = self.create_harness()
        harness.front.capacity = Capacity(harness.clock, 768)
        clients = [self.client(harness, "10.0.0.1") for _ in range(150)]
        self.assertEqual(sum(client.transport.aborted for client in clients), 150 - 144)
        self.assertEqual(harness.ends()["channel-full"], 150 - 144)
        self.line("144 connections", "store", level=LogLevel.info)
        self.assert_admitted(harness, "10.0.0.2")
        for client in clients:
            client.reset()
        self.assert_admitted(harness, "10.0.0.1")

    def test_store_uses_at_most_three_quarters_of_descriptors(self) -> None:
        harness = self.create_harness("127.0.0.1")
        harness.front.capacity = Capacity(harness.clock, 768)
        clients = [self.client(harness, "127.0.0.1") for _ in range(580)]
        self.assertEqual(sum(not client.transport.aborted for client in clients), 576)
        self.line("dropped", "576 connections")
        self.line("576 connections", "ulimit -n", level=LogLevel.warn)


class TestRepeatedRefusals(StoreTestCase):
    def test_refusals_are_counted_and_log_is_rate_limited(self) -> None:
        harness = self.create_harness()
        for _ in range(60):
            self.client(harness, "10.0.0.9")
            harness.clock.advance(1 - 1e-6)
        self.assertEqual(len(self.lines()), 1)
        self.line("dropped 10.0.0.9:5000")
        self.assertEqual(harness.ends()["store-refused"], 60)
        harness.clock.advance(1)
        self.line("59 more", "10.0.0.9", "60 s", "store-refused")
        self.client(harness, "10.0.0.8")
        self.client(harness, "10.0.0.9")
        self.assertEqual(len(self.lines()), 3)
        self.assertEqual(harness.ends()["store-refused"], 62)

    def test_refused_client_leaves_nothing_behind(self) -> None:
        harness = self.create_harness()
        client = self.client(harness, "10.0.0.9", q(Opcode.SET, b"/k", b"v"))
        harness.turn()
        self.assertTrue(client.closed)
        self.assertEqual(len(harness.front.pending), 0)
        view = self.view(harness)
        self.assertEqual((view["connected"], view["keys"]), (0, 0))
        harness.clock.advance(60)
        self.assert_idle(harness)


class TestKeySpace(StoreTestCase):
    def test_clients_of_one_world_share_its_keys(self) -> None:
        harness = self.create_harness()
        self.client(harness, "10.0.0.1", q(Opcode.SET, b"/k", b"v"))
        self.assertEqual(self.client(harness, "10.0.0.2", q(Opcode.GET, b"/k")).received(), text(b"v"))

    def test_key_outlives_its_client(self) -> None:
        harness = self.create_harness()
        self.client(harness, "10.0.0.1", q(Opcode.SET, b"/k", b"v")).reset()
        self.assertEqual(self.client(harness, "10.0.0.2", q(Opcode.GET, b"/k")).received(), text(b"v"))

    def test_each_world_has_separate_keys(self) -> None:
        harness = self.create_harness("10.0.0.1", after_run=AfterRun.REARM)
        old = self.client(harness, "10.0.0.1", q(Opcode.SET, b"/old", b"1") + many(Opcode.WAIT, b"/both"))
        (link,) = self.links
        link.send(link.talk.encode_exit(0))
        link.hang_up()
        harness.turn()
        self.assertEqual(harness.state()["phase"], "waiting")
        self.assert_refused(harness, "10.0.0.1", "no world")
        self.world(harness, "10.0.0.1")
        new = self.client(harness, "10.0.0.1", q(Opcode.GETNUMKEYS) + q(Opcode.GET, b"/old"))
        self.assertEqual(new.received(), i64(0) + text(b""))
        new.send(q(Opcode.SET, b"/both", b"new"))
        self.assertEqual(old.received(), b"")
        old.send(q(Opcode.GET, b"/old") + q(Opcode.SET, b"/both", b"old") + q(Opcode.GETNUMKEYS))
        self.assertEqual(old.received(), text(b"1") + OK + i64(2))
        new.send(q(Opcode.GET, b"/both"))
        self.assertEqual(new.received(), text(b"new"))
        view = self.view(harness)
        self.assertEqual((view["connected"], view["keys"]), (1, 1))
        old.reset()
        self.assertEqual(self.view(harness)["connected"], 1)

    def test_keys_are_freed_with_last_connection(self) -> None:
        harness = self.create_harness("10.0.0.1", after_run=AfterRun.REARM)
        client = self.client(harness, "10.0.0.1", q(Opcode.SET, b"/k", b""))
        store = harness.controller.run.store
        assert store is not None
        keys = ref(store.keys)
        del store
        (link,) = self.links
        link.send(link.talk.encode_exit(0))
        link.hang_up()
        harness.turn()
        gc.collect()
        self.assertIsNotNone(keys())
        client.reset()
        del client
        gc.collect()
        self.assertIsNone(keys())

    def test_keys_are_freed_without_a_collection_when_the_next_round_forms(self) -> None:
        if gc.isenabled():
            self.addCleanup(gc.enable)
        gc.disable()
        harness = self.create_harness("10.0.0.1")
        run = harness.controller.run
        (link,) = self.links
        link.send(link.talk.encode_extension(CanRestart()))
        keys = ref(run.store.keys)

        # The last query of each client wakes the other.
        first = self.client(harness, data=many(Opcode.WAIT, b"/a"))
        second = self.client(harness, data=q(Opcode.SET, b"/a", b"") + many(Opcode.WAIT, b"/b"))
        first.send(q(Opcode.SET, b"/b", b""))
        self.assertEqual((first.received(), second.received()), (OK, OK))
        first.reset()
        second.reset()

        run.request_restart("a test")
        harness.turn()
        self.assertEqual(run.latest_round.evidence.store.keys.key_count, 2)

        link.send(link.talk.encode_extension(Ready(0)))
        harness.turn()
        self.assertEqual(run.round.world.round, 1)
        self.assertIsNone(keys())

    def test_keys_of_two_worlds_are_kept_and_no_more(self) -> None:
        harness = self.create_harness("10.0.0.1", after_run=AfterRun.REARM)
        clients = []
        for _ in range(3):
            self.assertEqual([client.closed for client in clients], [False] * len(clients))
            clients.append(self.client(harness, "10.0.0.1", q(Opcode.SET, b"/k", b"")))
            (link,) = self.links
            link.send(link.talk.encode_exit(0))
            link.hang_up()
            harness.turn()
            self.links = self.world(harness, "10.0.0.1")
        self.assertEqual([client.closed for client in clients], [True, False, False])
        harness.clock.advance(60)
        self.client(harness, "10.0.0.1")
        harness.turn()
        self.assertEqual([client.closed for client in clients], [True, True, False])
        self.line("dropped 10.0.0.1:5000", "newer worlds")


class TestWaits(StoreTestCase):
    def test_wait_has_no_timeout(self) -> None:
        harness = self.create_harness()
        client = self.client(harness, data=many(Opcode.WAIT, b"/k"))
        self.assertEqual(len(harness.front.pending), 0)
        harness.clock.advance(100 * 3600)
        self.assertFalse(client.closed)
        self.assertFalse(client.transport.disconnecting)
        self.assertEqual(self.waiting(harness), [{"key": "/k", "clients": 1, "seconds": 360000}])
        self.client(harness, "10.0.0.2", q(Opcode.SET, b"/k", b"v"))
        self.assertEqual(client.received(), OK)
        self.assertEqual(self.waiting(harness), [])

    def test_torch_2_1_is_served(self) -> None:
        client = self.create_harness().dial("10.0.0.1")
        one = (1).to_bytes(8, "little")
        client.send(b"\3\5\0\0\0\0\0\0\0init/" + one)
        self.assertEqual(client.received(), one)

    def test_no_timeout_after_magic(self) -> None:
        harness = self.create_harness()
        client = harness.dial("10.0.0.1")
        client.send(STORE_MAGIC)
        harness.clock.advance(3600)
        client.send(HELLO[4:] + PING)
        self.assertEqual(client.received(), PONG)

    def test_set_wakes_each_waiter_once(self) -> None:
        harness = self.create_harness()
        clients = [self.client(harness, data=many(Opcode.WAIT, b"/k")) for _ in range(5)]
        setter = self.client(harness, "10.0.0.2", q(Opcode.SET, b"/k", b"v") * 2 + PING)
        self.assertEqual([client.received() for client in clients], [OK] * 5)
        self.assertEqual(setter.received(), PONG)

    def test_fragmented_queries_are_parsed(self) -> None:
        harness = self.create_harness()
        client = harness.dial("10.0.0.1")
        for byte in HELLO + q(Opcode.SET, b"/k", b"v") + q(Opcode.GET, b"/k") + PING:
            client.send(bytes((byte,)))
        self.assertEqual(client.received(), text(b"v") + PONG)

    def test_disconnect_cancels_wait(self) -> None:
        for name, end in (("half-close", FakeDial.half_close), ("reset", FakeDial.reset)):
            with self.subTest(name):
                harness = self.create_harness()
                client = self.client(harness, data=many(Opcode.WAIT, b"/k"))
                end(client)
                self.assertEqual(self.waiting(harness), [])
                self.assertEqual(self.view(harness)["connected"], 0)
                self.client(harness, "10.0.0.2", q(Opcode.SET, b"/k", b"v"))
                harness.turn()
                self.assertTrue(client.closed)
                self.assertEqual(client.received(), b"")
                self.assertEqual(self.lines(), [])
                self.assertEqual(self.view(harness)["connected"], 1)

    def test_half_closed_client_receives_pending_replies(self) -> None:
        harness = self.create_harness()
        client = self.client(harness, data=PING)
        client.half_close()
        self.assertTrue(client.transport.disconnecting)
        self.assertFalse(client.transport.aborted)
        harness.turn()
        self.assertEqual(client.received(), PONG)
        self.assertTrue(client.closed)

    def test_half_closed_client_that_does_not_read_is_closed_by_force(self) -> None:
        harness = self.create_harness()
        client = harness.dial("10.0.0.1", reads=False)
        client.send(HELLO + PING)
        client.half_close()
        harness.clock.advance(1.9)
        self.assertFalse(client.closed)
        harness.clock.advance(0.1)
        harness.turn()
        self.assertTrue(client.closed)
        self.assertEqual(self.view(harness)["connected"], 0)


VIOLATIONS = (
    ("a key over 8 KiB", b"\3" + i64(8193), ("8193", "8192")),
    ("a value over 8 MiB", b"\1" + text(b"/k") + i64((8 << 20) + 1), ("8388609", "8388608")),
    ("too many keys in a query", b"\6" + i64((128 << 10) + 1), ("131073", "131072")),
    ("too many bytes in total", q(Opcode.SET, b"/k", bytes(MIB)), ("1048576", "--store-max-bytes")),
    (
        "too many keys in total",
        b"".join(q(Opcode.SET, b"/%d" % number, b"") for number in range(101)),
        ("100 keys", "--store-max-keys"),
    ),
    ("unknown opcode", b"\x13", ("opcode 0x13",)),
    ("another VALIDATE", b"\0\1\2\3\4", ("VALIDATE",)),
    ("ADD to a non-integer", q(Opcode.SET, b"/k", b"x") + q(Opcode.ADD, b"/k", 1), ("not an integer",)),
)


class TestViolations(StoreTestCase):
    def test_violation_closes_only_offending_client(self) -> None:
        for name, sent, parts in VIOLATIONS:
            with self.subTest(name):
                harness = self.create_harness()
                waiter = self.client(harness, data=many(Opcode.WAIT, b"/later"))
                client = self.client(harness, data=PING + sent + PING)
                self.assertEqual(client.received(), PONG)
                self.assertFalse(client.transport.aborted)
                self.line("10.0.0.1:5000", "store channel", *parts, level=LogLevel.warn)
                client.send(PING + q(Opcode.SET, b"/later", b""))
                harness.turn()
                self.assertTrue(client.closed)
                self.assertEqual(client.received(), b"")
                self.assertEqual(dict(harness.ends()), {"store-closed": 1})
                self.assertEqual(sum("nearly full" not in line for line in self.lines()), 1)
                self.assertFalse(waiter.closed)
                waiter.send(PING)
                self.assertEqual(waiter.received(), PONG)
                self.assertEqual(self.view(harness)["connected"], 1)

    def test_incomplete_query_releases_memory(self) -> None:
        for name, end in (("reset", b""), ("violation", bytes(MIB))):
            with self.subTest(name):
                harness = self.create_harness(limits=StoreLimits(total_bytes=MIB))
                client = self.client(harness, data=b"\1" + text(b"/k") + i64(2 * MIB) + bytes(1000))
                self.assertGreater(self.view(harness)["held_bytes"], 1000)
                client.send(end)
                client.reset()
                self.assertEqual(self.view(harness)["held_bytes"], 0)

    def test_dropped_waiter_is_not_woken(self) -> None:
        harness = self.create_harness()
        client = self.client(harness, data=many(Opcode.WAIT, b"/k") + b"\x13")
        self.client(harness, "10.0.0.2", q(Opcode.SET, b"/k", b"v"))
        self.assertEqual(client.received(), b"")
        harness.turn()
        self.assertTrue(client.closed)

    def test_dropped_client_is_aborted_after_grace(self) -> None:
        harness = self.create_harness()
        client = harness.dial("10.0.0.1", reads=False)
        client.send(HELLO + PING)
        client.transport.producer.pauseProducing()
        client.send(b"\x13")
        harness.clock.advance(2)
        harness.turn()
        self.assertTrue(client.closed)
        self.assertEqual(self.view(harness)["connected"], 0)


class TestSlowReaders(StoreTestCase):
    def connect_paused(self, harness: ClockedController, data: bytes = b"") -> tuple[FakeDial, Any]:
        """Return a client with a full send buffer, and its producer."""
        client = self.client(harness, data=data)
        producer: Any = client.transport.producer
        producer.pauseProducing()
        self.assertEqual(client.transport.producerState, "paused")
        return client, producer

    def test_reading_pauses_while_send_buffer_is_full(self) -> None:
        harness = self.create_harness()
        client, producer = self.connect_paused(harness)
        harness.clock.advance(3600)
        self.assertFalse(client.closed)
        self.assertEqual(client.transport.producerState, "paused")
        producer.resumeProducing()
        self.assertEqual(client.transport.producerState, "producing")
        client.send(PING)
        self.assertEqual(client.received(), PONG)

    def test_lookup_does_not_overtake_an_unsent_reply(self) -> None:
        harness = self.create_harness()
        value = bytes(2 * CHUNK_BYTES)
        client = self.client(harness, data=q(Opcode.SET, b"/k", value))
        client.send(q(Opcode.GET, b"/k"))
        client.send(many(Opcode.CHECK, b"/absent"))
        harness.turn()
        self.assertEqual(client.received(), text(value) + b"\1")

    def test_paused_waiter_is_woken(self) -> None:
        harness = self.create_harness()
        client, producer = self.connect_paused(harness, many(Opcode.WAIT, b"/k"))
        self.client(harness, "10.0.0.2", q(Opcode.SET, b"/k", b"v"))
        self.assertEqual(client.received(), OK)
        self.assertEqual(client.transport.producerState, "paused")
        producer.resumeProducing()
        self.assertEqual(client.transport.producerState, "producing")

    def store_large_value(self) -> tuple[ClockedController, FakeDial, bytes]:
        """Store a 1 MiB value. Return the harness, the client and the expected GET reply."""
        harness = self.create_harness(limits=StoreLimits())
        value = bytes(range(256)) * 4096
        client = self.client(harness, data=q(Opcode.SET, b"/k", value))
        return harness, client, text(value)

    def test_large_reply_does_not_block_other_clients(self) -> None:
        harness, client, response = self.store_large_value()
        other = self.client(harness)
        client.send(q(Opcode.GET, b"/k") * 5 + PING)
        parts = [client.received()]
        self.assertEqual(len(parts[0]), CHUNK_BYTES)
        self.assertEqual(client.transport.producerState, "paused")

        def after_iteration(turn: int) -> None:
            parts.append(client.received())
            other.send(PING)
            self.assertEqual(other.received(), PONG)

        run_iterations(harness, after_iteration, 30)
        self.assertEqual(b"".join(parts), response * 5 + PONG)
        # One iteration may finish a reply and start the next.
        self.assertLess(max(map(len, parts)), 2 * CHUNK_BYTES)
        self.assertEqual(client.transport.producerState, "producing")

    def test_large_key_list_does_not_block_other_clients(self) -> None:
        harness = self.create_harness(limits=StoreLimits())
        keys = [b"/%0131d" % number for number in range(5_000)]
        pairs = [part for key in keys for part in (key, b"")]
        client, other = self.client(harness, data=many(Opcode.MULTI_SET, *pairs)), self.client(harness)
        client.send(q(Opcode.LIST_KEYS) + PING)
        parts = [client.received()]

        def after_iteration(turn: int) -> None:
            parts.append(client.received())
            other.send(PING)
            self.assertEqual(other.received(), PONG)

        run_iterations(harness, after_iteration, 20)
        complete = b"".join(parts)
        self.assertEqual(listed(complete.removesuffix(PONG)), keys)
        self.assertLess(max(map(len, parts)), 2 * CHUNK_BYTES)
        self.assertEqual(client.transport.producerState, "producing")

    def test_paused_client_receives_no_chunks(self) -> None:
        harness, client, response = self.store_large_value()
        producer: Any = client.transport.producer
        client.send(q(Opcode.GET, b"/k") * 3 + PING)
        producer.pauseProducing()
        self.assertEqual(client.received(), response[:CHUNK_BYTES])
        harness.clock.advance(3600)
        harness.turn()
        self.assertEqual(client.received(), b"")
        producer.resumeProducing()
        harness.turn()
        self.assertEqual(client.received(), response[CHUNK_BYTES:] + response * 2 + PONG)
        self.assertEqual(client.transport.producerState, "producing")

    def test_pause_during_write_defers_next_chunk(self) -> None:
        harness, client, response = self.store_large_value()
        transport: Any = client.transport
        producer, write = transport.producer, transport.write

        def write_and_pause(data: bytes) -> None:
            write(data)
            producer.pauseProducing()

        transport.write = write_and_pause
        client.send(q(Opcode.GET, b"/k") * 3 + PING)
        complete = b""
        for _ in range(100):
            harness.clock.advance(60)
            part = client.received()
            self.assertLessEqual(len(part), CHUNK_BYTES)
            complete += part
            if transport.producerState == "producing":
                break
            producer.resumeProducing()
        self.assertEqual(complete, response * 3 + PONG)
        self.assertEqual((client.received(), transport.producerState), (b"", "producing"))

    def test_disconnect_during_reply_removes_client(self) -> None:
        for name, end, limit in (("half-close", FakeDial.half_close, MIB + 8), ("reset", FakeDial.reset, CHUNK_BYTES)):
            with self.subTest(name):
                harness, client, response = self.store_large_value()
                client.send(q(Opcode.GET, b"/k") * 3)
                end(client)
                harness.turn()
                self.assertEqual(client.received(), response[:limit])
                self.assertTrue(client.closed)
                self.assertEqual(self.view(harness)["connected"], 0)

    def test_pipelined_violation_closes_after_earlier_replies(self) -> None:
        harness, client, response = self.store_large_value()
        client.send(q(Opcode.GET, b"/k") * 2 + b"\x13")
        harness.turn()
        self.assertEqual(client.received(), response * 2)
        self.assertTrue(client.closed)
        self.line("dropped 10.0.0.1:5000", "opcode 0x13")


class TestBatching(StoreTestCase):
    def test_wakeups_are_batched(self) -> None:
        harness = self.create_harness(limits=StoreLimits())
        waiters = [self.client(harness, data=many(Opcode.WAIT, b"/k")) for _ in range(MAX_IMMEDIATE_WAKEUPS + 10)]
        self.client(harness, data=q(Opcode.SET, b"/k", b""))
        woken = [waiter.received() for waiter in waiters]
        self.assertEqual(woken, [OK] * MAX_IMMEDIATE_WAKEUPS + [b""] * 10)
        # The queued wakeup must precede the reply to a later query.
        waiters[-1].send(PING)
        harness.turn()
        self.assertEqual([waiter.received() for waiter in waiters[-10:]], [OK] * 9 + [OK + PONG])

    def test_pipelined_queries_are_batched(self) -> None:
        harness = self.create_harness()
        client, other = self.client(harness), self.client(harness)
        client.send(PING * 1000)
        self.assertEqual(client.received(), PONG * MAX_QUERIES_PER_FEED)
        self.assertEqual(client.transport.producerState, "paused")
        other.send(PING)
        self.assertEqual(other.received(), PONG)
        harness.turn()
        self.assertEqual(client.received(), PONG * (1000 - MAX_QUERIES_PER_FEED))
        self.assertEqual(client.transport.producerState, "producing")

    def test_slow_reader_is_evicted_under_memory_pressure(self) -> None:
        harness = self.create_harness(limits=StoreLimits(total_bytes=4 * MIB))
        setter = self.client(harness)
        readers = []
        for number in range(9):
            setter.send(q(Opcode.SET, b"/k", bytes([number]) * MIB))
            reader = self.client(harness)
            producer: Any = reader.transport.producer
            producer.pauseProducing()
            reader.send(q(Opcode.GET, b"/k"))
            readers.append(reader)
        self.assertEqual([reader.closed for reader in readers], [False] * 9)
        harness.turn()
        self.assertEqual([reader.closed for reader in readers], [True] + [False] * 8)
        self.line("dropped 10.0.0.1:5000", "evicted", level=LogLevel.warn)
        for number, reader in enumerate(readers[1:], 1):
            reader.transport.producer.resumeProducing()
            harness.turn()
            self.assertEqual(reader.received(), text(bytes([number]) * MIB))


class TestStalls(StoreTestCase):
    def test_stall_is_logged_once_after_60_s(self) -> None:
        harness = self.create_harness()
        for address in ("10.0.0.1", "10.0.0.2"):
            self.client(harness, address, many(Opcode.WAIT, b"/k\n"))
        harness.clock.pump([10] * 5)
        self.assertEqual(self.lines(), [])
        harness.clock.pump([10] * 30)
        self.line("2 clients", r"/k\n", "60 s", level=LogLevel.warn)
        self.assertEqual(len(self.lines()), 1)

    def test_second_stall_on_same_key_is_logged(self) -> None:
        harness = self.create_harness()
        self.client(harness, data=many(Opcode.WAIT, b"/k"))
        harness.clock.pump([10] * 6)
        setter = self.client(harness, data=q(Opcode.SET, b"/k", b"v") + q(Opcode.DELETE_KEY, b"/k"))
        harness.clock.pump([10] * 2)
        setter.send(many(Opcode.WAIT, b"/k"))
        harness.clock.pump([10] * 7)
        result = [line for line in self.lines() if "1 client" in line and "/k" in line]
        self.assertEqual(len(result), 2)

    def test_stall_timer_stops_without_clients(self) -> None:
        harness = self.create_harness()
        self.client(harness).reset()
        harness.clock.advance(10)
        self.assert_idle(harness)


class TestShutdown(StoreTestCase):
    def test_shutdown_closes_clients_and_cancels_timers(self) -> None:
        harness = self.create_harness(limits=StoreLimits())
        value = bytes(MIB)
        clients = [
            self.client(harness, data=PING),
            self.client(harness, data=many(Opcode.WAIT, b"/k")),
            self.client(harness, data=q(Opcode.SET, b"/big", value)),
            harness.dial("10.0.0.1", reads=False),
        ]
        clients[2].send(q(Opcode.GET, b"/big") * 5)
        clients[3].send(HELLO + many(Opcode.WAIT, b"/k"))
        clients[3].transport.producer.pauseProducing()
        store = harness.controller.run.store
        assert store is not None
        self.assertEqual(len(store.clients), 4)
        stopped = harness.server.stopService()
        harness.turn()
        self.assertNoResult(stopped)
        self.assertEqual([client.closed for client in clients], [True, True, True, False])
        harness.clock.advance(2)
        harness.turn()
        self.successResultOf(stopped)
        self.assertTrue(clients[3].closed)
        self.assertEqual(len(store.clients), 0)
        self.assert_idle(harness)

    def test_resumed_client_closes_without_grace(self) -> None:
        harness = self.create_harness()
        client = harness.dial("10.0.0.1", reads=False)
        client.send(HELLO + PING)
        producer: Any = client.transport.producer
        producer.pauseProducing()
        client.transport.loseConnection()
        producer.resumeProducing()
        self.assertIsNone(client.transport.producer)
        self.assertEqual(self.view(harness)["connected"], 0)


class TlsClient:
    """An in-memory TLS client. ``raw`` is the server's underlying transport."""

    def __init__(self, harness: ClockedController) -> None:
        self.harness = harness
        peer = IPv4Address("TCP", "10.0.0.1", 5000)
        key, certificate = self_signed()
        options = CertificateOptions(
            privateKey=PKey.from_cryptography_key(key), certificate=X509.from_cryptography(certificate)
        )
        self.raw = FakeTransport(harness.clock, peer, reads=True)
        self.raw.protocol = TLSMemoryBIOFactory(options, False, harness.front, harness.clock).buildProtocol(peer)
        self.raw.protocol.makeConnection(self.raw)
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
        self._up, self._down = ssl.MemoryBIO(), ssl.MemoryBIO()
        self._tls = context.wrap_bio(self._down, self._up)
        for _ in range(3):
            with contextlib.suppress(ssl.SSLWantReadError):
                self._tls.do_handshake()
            self._exchange()

    def _exchange(self) -> None:
        if sent := self._up.read():
            self.raw.protocol.dataReceived(sent)
        self.harness.turn()
        self._down.write(self.raw.value())
        self.raw.clear()

    def request(self, data: bytes = b"") -> bytes:
        """Send ``data`` and return the decrypted reply."""
        if data:
            self._tls.write(data)
        self._exchange()
        got = b""
        with contextlib.suppress(ssl.SSLWantReadError):
            while part := self._tls.read(MIB):
                got += part
        return got

    def close_tls(self) -> None:
        """Drain the stream and send close_notify."""
        self.request()
        self._tls.unwrap()
        self._exchange()


class TestTransports(StoreTestCase):
    def test_unix_socket_counts_as_loopback(self) -> None:
        for address, response in (("127.0.0.1", PONG), ("10.0.0.2", b"")):
            harness = self.create_harness("10.0.0.1", address)
            peer = UNIXAddress(None)
            transport = FakeTransport(harness.clock, peer, reads=True)
            transport.protocol = harness.front.buildProtocol(peer)
            transport.protocol.makeConnection(transport)
            transport.protocol.dataReceived(HELLO + PING)
            self.assertEqual((transport.value(), transport.aborted), (response, not response))
        self.line("Unix socket", "only hosts")

    def test_waits_and_large_replies_over_tls(self) -> None:
        harness = self.create_harness(limits=StoreLimits())
        client, value = TlsClient(harness), bytes(range(256)) * 4096
        self.assertEqual(client.request(HELLO + many(Opcode.WAIT, b"/k") + PING), PONG)
        self.client(harness, data=q(Opcode.SET, b"/k", value))
        self.assertEqual(client.request(), OK)
        raw_producer: Any = client.raw.producer
        raw_producer.pauseProducing()
        self.assertEqual(client.request(q(Opcode.GET, b"/k")), b"")
        self.assertEqual(client.raw.producerState, "paused")
        raw_producer.resumeProducing()
        self.assertEqual(client.request(), text(value))
        self.assertEqual(client.raw.producerState, "producing")
        self.assertEqual(client.request(PING + b"\x7f"), PONG)
        client.close_tls()
        self.assertTrue(client.raw.lost)

    def test_shutdown_closes_tls_client_during_reply(self) -> None:
        harness = self.create_harness(limits=StoreLimits())
        client = TlsClient(harness)
        client.request(HELLO + q(Opcode.SET, b"/k", bytes(MIB)))
        raw_producer: Any = client.raw.producer
        raw_producer.pauseProducing()
        client.request(q(Opcode.GET, b"/k"))
        stopped = harness.front.close_all()
        harness.turn()
        self.assertNoResult(stopped)
        raw_producer.resumeProducing()
        client.close_tls()
        self.successResultOf(stopped)
