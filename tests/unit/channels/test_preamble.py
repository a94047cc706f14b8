"""Rank and tunnel preambles, and their effect on store admission."""

from __future__ import annotations

import json
from dataclasses import replace

from twisted.logger import LogLevel

from flodl_tw.core.wire.extensions import Advertised, Torchrun
from flodl_tw.core.wire.preamble import encode_rank_preamble, encode_tunnel_preamble
from flodl_tw.testing import ClockedController, FakeDial
from tests.unit.channels.store_channel import PING, PONG, StoreTestCase, store_settings
from tests.unit.core.store.queries import HELLO

OTHER_ADDRESS = "192.168.7.7"


class RankPreambleTests(StoreTestCase):
    """With ``--store-admission agent``."""

    def form_world(self, *addresses: str) -> ClockedController:
        settings = replace(store_settings(target_ranks=len(addresses)), store_by_agent=True)
        harness = ClockedController(settings)
        self.links = self.world(harness, *addresses)
        return harness

    def connect(self, harness: ClockedController, *parts: bytes) -> FakeDial:
        conn = harness.dial(OTHER_ADDRESS, port=5000)
        for part in parts:
            conn.send(part)
        return conn

    def assert_preamble_refused(self, harness: ClockedController, first: bytes, reason: str) -> None:
        # Reset the log rate limit.
        harness.clock.advance(61)
        self.clear_log()
        conn = self.connect(harness, first + HELLO + PING)
        self.assertEqual((conn.received(), conn.transport.aborted), (b"", True))
        self.line("dropped", OTHER_ADDRESS, "tunnel", reason, level=LogLevel.info)
        harness.turn()

    def test_signed_preamble_is_admitted_from_any_address(self) -> None:
        harness = self.form_world("10.0.0.1", "10.0.0.2")
        for number, link in enumerate(self.links):
            conn = self.connect(harness, link.talk.encode_preamble(f"h{number}", 0) + HELLO + PING)
            self.assertEqual(conn.received(), PONG)

    def test_fragmented_preamble_is_accepted(self) -> None:
        harness = self.form_world("10.0.0.1")
        for size in (1, 3, 4, 5, 28, 100):
            complete = self.links[0].talk.encode_preamble("h0", 0) + HELLO + PING
            conn = self.connect(harness, *(complete[start : start + size] for start in range(0, len(complete), size)))
            self.assertEqual(conn.received(), PONG, size)

    def test_direct_connection_is_refused(self) -> None:
        harness = self.form_world("10.0.0.1", "127.0.0.1")
        for address in ("10.0.0.1", "127.0.0.1", OTHER_ADDRESS):
            self.assert_refused(harness, address, "--store-admission agent")

    def test_replayed_stale_or_forged_preamble_is_refused(self) -> None:
        harness = self.form_world("10.0.0.1", "10.0.0.2")
        codec = self.links[0].talk
        used = codec.encode_preamble("h0", 0)
        self.assertEqual(self.connect(harness, used + HELLO + PING).received(), PONG)
        self.assert_preamble_refused(harness, used, "replay")
        self.assert_preamble_refused(harness, codec.encode_preamble("h0", 1), "round 1")
        self.assert_preamble_refused(harness, codec.encode_preamble("h9", 0), "not signed")
        self.assert_preamble_refused(harness, encode_rank_preamble(bytes(16), 4, "h0", 0), "not signed")

    def test_incomplete_preamble_times_out(self) -> None:
        harness = self.form_world("10.0.0.1")
        conn = self.connect(harness, self.links[0].talk.encode_preamble("h0", 0)[:-1])
        harness.clock.advance(4.9)
        self.assertFalse(conn.closed)
        harness.clock.advance(0.2)
        harness.turn()
        self.assertTrue(conn.closed)

    def test_torchrun_host_is_admitted_by_address(self) -> None:
        harness = self.form_world("10.0.0.1", "10.0.0.2")
        self.links[1].send(self.links[1].talk.encode_extension(Torchrun(1, 2, 1, "job")))
        harness.turn()
        self.assert_admitted(harness, "10.0.0.2")
        self.assert_refused(harness, "10.0.0.1", "--store-admission agent")


class TunnelTests(StoreTestCase):
    def test_only_tunnelled_host_gets_tunnel_address(self) -> None:
        harness = ClockedController(store_settings(target_ranks=2))
        links = [harness.dial("10.0.0.1"), harness.dial("10.0.0.2")]
        links[0].send(encode_tunnel_preamble(4, "127.0.0.1", 4711))
        for number, link in enumerate(links):
            link.join(host=f"h{number}")
        harness.turn()
        envelopes = [json.loads(bytes.fromhex(link.messages()[-1].envelope_hex)) for link in links]
        self.assertEqual(envelopes[0]["controller"], {"host": "127.0.0.1", "port": 4711})
        self.assertEqual(envelopes[1]["controller"], {"host": "10.0.0.100", "port": 29500})
        self.assertNotIn("127.0.0.1", json.dumps(envelopes[1]))

    def test_invalid_tunnel_address_is_refused(self) -> None:
        harness = ClockedController(store_settings(target_ranks=2))
        for host, port in (("controller", 1), ("127.0.0.1", 0)):
            conn = harness.dial("10.0.0.1")
            conn.send(encode_tunnel_preamble(4, host, port))
            self.assertTrue(conn.transport.aborted)


class AdvertisedTests(StoreTestCase):
    def test_advertised_addresses_are_admitted(self) -> None:
        harness = self.create_harness()
        self.links[0].send(self.links[0].talk.encode_extension(Advertised((OTHER_ADDRESS, "fd00::7"))))
        for address in (OTHER_ADDRESS, "fd00::7", "10.0.0.1"):
            self.assert_admitted(harness, address)
        self.assert_refused(harness, "fd00::8", "only hosts")
