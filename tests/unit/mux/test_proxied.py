"""Connections through a trusted PROXY protocol sender."""

from __future__ import annotations

import json
from typing import Any

from flodl_tw.core.membership.window_policy import StartMode, WindowSettings
from flodl_tw.core.run.settings import RunSettings
from flodl_tw.core.store.wire import StoreLimits
from flodl_tw.core.wire.framing import STORE_MAGIC
from flodl_tw.core.wire.messages import Accept
from flodl_tw.core.wire.proxy_protocol import parse_networks
from flodl_tw.testing import ClockedController, FakeDial, make_hello
from tests.support.in_memory import MANUAL, TOKEN, InMemoryTestCase, window

PROXY, HOST = "10.0.0.7", "192.168.1.5"
TEXT = f"PROXY TCP4 {HOST} 10.9.9.9 40001 443\r\n".encode()
BINARY = b"\r\n\r\n\0\r\nQUIT\n\x21\x11\0\x0c" + bytes((192, 168, 1, 5, 10, 9, 9, 9)) + b"\x9c\x41\x01\xbb"
LOCAL = b"\r\n\r\n\0\r\nQUIT\n\x20\0\0\0"


class ProxiedTestCase(InMemoryTestCase):
    """A controller that trusts one proxy."""

    def setUp(self) -> None:
        super().setUp()
        self.harness = self.create_harness()

    def create_harness(self, settings: RunSettings | None = None, **fields: Any) -> ClockedController:
        proxies = parse_networks(f"{PROXY},127.0.0.1")
        return ClockedController(settings or window(target_ranks=1), proxies=proxies, **fields)

    def assert_joins(self, conn: FakeDial, *parts: bytes) -> None:
        """Send the parts and assert that the host joins with its real address."""
        for part in parts:
            conn.send(part)
        self.assertIsInstance(conn.messages()[0], Accept)
        self.assertEqual([member.offer.address for member, _ in self.harness.controller.run.ledger.roster()], [HOST])


class HeaderTests(ProxiedTestCase):
    def test_header_may_be_split_at_any_offset(self) -> None:
        for header in (TEXT, BINARY):
            for offset in range(len(header) + 5):
                with self.subTest(header=header, offset=offset):
                    self.harness = self.create_harness()
                    conn = self.harness.dial(PROXY)
                    complete = header + conn.talk.hello(make_hello())
                    self.assert_joins(conn, complete[:offset], complete[offset:])

    def test_header_may_arrive_byte_by_byte(self) -> None:
        conn = self.harness.dial(PROXY)
        self.assert_joins(conn, *(bytes((byte,)) for byte in TEXT + conn.talk.hello(make_hello())))

    def test_ipv4_mapped_proxy_is_trusted(self) -> None:
        conn = self.harness.dial(f"::ffff:{PROXY}")
        self.assert_joins(conn, BINARY + conn.talk.hello(make_hello()))

    def test_header_from_untrusted_peer_is_dropped(self) -> None:
        conn = self.harness.dial("10.0.0.8")
        conn.send(TEXT + conn.talk.hello(make_hello()))
        self.harness.turn()
        self.assertEqual((conn.closed, self.harness.ends()), (True, {"unknown-channel": 1}))

    def test_missing_header_is_logged_with_hint(self) -> None:
        conn = self.harness.dial(PROXY)
        conn.send(conn.talk.hello(make_hello()))
        self.harness.turn()
        self.assertEqual((conn.closed, self.harness.ends()), (True, {"proxy-header": 1}))
        self.line("PROXY header", "--proxy-protocol-from")

    def test_header_and_magic_have_separate_deadlines(self) -> None:
        silent, slow = self.harness.dial(PROXY), self.harness.dial(PROXY)
        slow.send(TEXT[:5])
        self.harness.clock.advance(4)
        slow.send(TEXT[5:])
        self.harness.clock.advance(1)
        self.harness.turn()
        self.assertEqual((silent.closed, slow.closed, self.harness.ends()), (True, False, {"proxy-header": 1}))
        self.harness.clock.advance(4)
        self.harness.turn()
        self.assertEqual((slow.closed, self.harness.ends()), (True, {"proxy-header": 1, "peek-deadline": 1}))
        self.line(f"dropped {HOST}:40001: no channel", "5 s")
        self.assertEqual(len(self.harness.front.pending), 0)


class ClientAddressTests(ProxiedTestCase):
    def test_envelope_uses_header_destination(self) -> None:
        conn = self.harness.dial(PROXY)
        self.assert_joins(conn, TEXT + conn.talk.hello(make_hello()))
        self.harness.turn()
        conn.messages()
        assert conn.talk.envelope is not None
        self.assertEqual(conn.talk.envelope["controller"], {"host": "10.9.9.9", "port": 443})

    def test_store_admission_uses_header_source(self) -> None:
        settings = RunSettings(window=WindowSettings(target_ranks=1), store=StoreLimits())
        self.harness = self.create_harness(settings)
        host = self.harness.dial(PROXY)
        self.assert_joins(host, TEXT + host.talk.hello(make_hello()))
        self.harness.turn()
        rank, outsider = self.harness.dial(PROXY), self.harness.dial(PROXY)
        rank.send(BINARY + STORE_MAGIC)
        outsider.send(TEXT.replace(HOST.encode(), b"192.168.1.6") + STORE_MAGIC)
        self.harness.turn()
        self.assertEqual((rank.closed, outsider.closed, self.harness.ends()), (False, True, {"store-refused": 1}))

    def test_address_limit_uses_header_source(self) -> None:
        self.harness = self.create_harness(max_pending_per_host=2)
        conns = []
        for number in (5, 5, 6, 6, 5):
            conns.append(self.harness.dial(PROXY))
            conns[-1].send(f"PROXY TCP4 192.168.1.{number} 10.9.9.9 1 2\r\n".encode())
            self.harness.clock.advance(1)
        self.harness.turn()
        self.assertEqual([conn.closed for conn in conns], [True, False, False, False, False])

    def test_local_proxy_does_not_make_clients_local(self) -> None:
        self.harness = self.create_harness(window(start_mode=StartMode.MANUAL), token=TOKEN)
        member = self.harness.dial(token=TOKEN)
        member.join()
        request = b"POST /start HTTP/1.1\r\nHost: localhost\r\n\r\n"
        for header in (TEXT, b"PROXY UNKNOWN\r\n", LOCAL):
            with self.subTest(header=header):
                head, _, body = self.harness.http(header + request).partition(b"\r\n\r\n")
                self.assertEqual(int(head.split()[1]), 403, json.loads(body))

    def test_loopback_client_of_a_proxy_is_not_local(self) -> None:
        request = b"POST /abort HTTP/1.1\r\nHost: localhost\r\n\r\n"
        for proxy in (PROXY, "127.0.0.1"):
            for header in (b"PROXY TCP4 127.0.0.1 127.0.0.1 1 2\r\n", b"PROXY TCP6 ::1 ::1 1 2\r\n"):
                with self.subTest(proxy=proxy, header=header):
                    self.harness = self.create_harness(token=TOKEN)
                    self.assertEqual(self.harness.http(header + request, proxy).split()[1], b"403")
        self.harness = self.create_harness()
        conn = self.harness.dial(PROXY)
        conn.send(b"PROXY TCP4 127.0.0.1 127.0.0.1 1 2\r\n")
        conn.join()
        self.assertEqual([member.offer.address for member, _ in self.harness.controller.run.ledger.roster()], [PROXY])


class SidecarTests(InMemoryTestCase):
    """Behind a sidecar, every client connects from loopback."""

    def test_loopback_needs_the_token(self) -> None:
        harness = ClockedController(window(start_mode=MANUAL), token=TOKEN, loopback_needs_token=True)
        harness.dial(token=TOKEN).join()
        request = "POST /start{} HTTP/1.1\r\nHost: localhost\r\n\r\n"
        refused = harness.http(request.format("").encode())
        self.assertIn(b"even from loopback", refused)
        self.assertIn(b" 200 OK", harness.http(request.format(f"?token={TOKEN.hex()}").encode()))
