"""Peer UID lookup and single-user mode."""

from __future__ import annotations

import json
import tempfile
from pathlib import Path

from flodl_tw.core.run.settings import RunSettings
from flodl_tw.core.store.wire import StoreLimits
from flodl_tw.core.wire.framing import CONTROL_MAGIC, RENDEZVOUS_MAGIC, STORE_MAGIC
from flodl_tw.mux import peeker
from flodl_tw.net import socket_table
from flodl_tw.net.socket_table import find_connection
from flodl_tw.testing import ClockedController, make_hello
from flodl_tw.util import proc
from tests.support.in_memory import MANUAL, InMemoryTestCase, window

# /proc/net/tcp rows: a listener, both sides of a connection, a closed socket and another user's socket.
IPV4 = """\
  sl  local_address rem_address   st tx_queue rx_queue tr tm->when retrnsmt   uid  timeout inode
   0: 0100007F:733C 00000000:0000 0A 00000000:00000000 00:00000000 00000000  1000        0 1090 1 0 100 0 0 10 0
   1: 0100007F:733C 0100007F:9C40 01 00000000:00000000 00:00000000 00000000  1000        0 1091 1 0 20 4 30 10 -1
   2: 0100007F:9C40 0100007F:733C 01 00000000:00000000 02:00000000 00000003  1001        0 1092 1 0 20 4 30 10 -1
   3: 0100007F:9C41 0100007F:733C 05 00000000:00000000 00:00000000 00000000     0        0 0 1 0 20 4 30 10 -1
   4: 0500007F:9C42 0100007F:733C 01 00000000:00000000 00:00000000 00000000  1002        0 1094 1 0 20 4 30 10 -1
"""
IPV6 = """\
  sl  local_address                         remote_address                        st tx_queue rx_queue tr tm->when
   0: 0000000000000000FFFF00000100007F:9C43 0000000000000000FFFF00000100007F:733C 01 00000000:00000000 \
00:00000000 00000000  1003        0 1095 1 0 20 4 30 10 -1
   1: 00000000000000000000000001000000:9C44 00000000000000000000000001000000:733C 01 00000000:00000000 \
00:00000000 00000000  1004        0 1096 1 0 20 4 30 10 -1
"""
LOCAL = ("127.0.0.1", 29500)


class UserTests(InMemoryTestCase):
    def test_returns_uid_of_open_client_socket(self) -> None:
        temporary = tempfile.TemporaryDirectory()
        self.addCleanup(temporary.cleanup)
        self.patch(proc, "ROOT", temporary.name)
        self.patch(socket_table, "_query", lambda *ends, is_listener: None)
        tables = Path(temporary.name, "self/net")
        tables.mkdir(parents=True)
        self.assertIsNone(find_connection(("127.0.0.1", 40000), LOCAL))
        (tables / "tcp").write_text(IPV4)
        (tables / "tcp6").write_text(IPV6)
        for peer, local, user in (
            (("127.0.0.1", 40000), LOCAL, 1001),
            (("127.0.0.1", 40001), LOCAL, None),
            (("127.0.0.5", 40002), LOCAL, 1002),
            (("127.0.0.1", 40002), LOCAL, None),
            (("127.0.0.1", 40003), LOCAL, 1003),
            (("::ffff:127.0.0.1", 40000), ("::ffff:127.0.0.1", 29500), 1001),
            (("::1", 40004), ("::1", 29500), 1004),
            (("127.0.0.1", 40000), ("127.0.0.1", 29501), None),
        ):
            with self.subTest(peer=peer, local=local):
                self.assertEqual(getattr(find_connection(peer, local), "uid", None), user)
        self.assertEqual(find_connection(("127.0.0.1", 40000), LOCAL), (1001, 1092))


class OneUserTests(InMemoryTestCase):
    def test_rank_channels_refuse_unknown_uid(self) -> None:
        harness = ClockedController(RunSettings(store=StoreLimits()), one_user=True, native_rendezvous=True)
        for magic in (STORE_MAGIC, RENDEZVOUS_MAGIC):
            conn = harness.dial("127.0.0.1")
            conn.send(magic)
            harness.turn()
            self.assertTrue(conn.closed)
        self.assertEqual(harness.ends(), {"other-user": 2})
        harness.dial("127.0.0.1").send(CONTROL_MAGIC)
        self.assertEqual(harness.ends()["unserved-channel"], 1)

    def test_peer_that_has_closed_is_not_called_another_user(self) -> None:
        harness = ClockedController(RunSettings(store=StoreLimits()), one_user=True)
        self.patch(peeker, "has_hung_up", lambda transport: True)
        conn = harness.dial("127.0.0.1")
        conn.send(STORE_MAGIC)
        harness.turn()
        self.assertEqual((conn.closed, conn.received(), "other-user" in harness.ends()), (True, b"", False))

    def test_local_post_needs_token_but_get_does_not(self) -> None:
        harness = ClockedController(window(start_mode=MANUAL), one_user=True)
        token = harness.controller.token
        assert token is not None
        outsider, host = harness.dial("127.0.0.1"), harness.dial("127.0.0.1", token=token)
        outsider.send(outsider.talk.hello(make_hello("outsider")))
        harness.turn()
        self.assertTrue(outsider.closed)
        host.join()
        for path in ("check", "start", "abort"):
            request = f"POST /{path} HTTP/1.1\r\nHost: localhost\r\n%s\r\n"
            response = harness.http((request % "").encode())
            self.assertTrue(response.startswith(b"HTTP/1.1 403 "), response)
            error = json.loads(response.partition(b"\r\n\r\n")[2])["error"]
            self.assertIn("needs the token", error)
            authorized = harness.http((request % f"Authorization: Bearer {token.hex()}\r\n").encode())
            self.assertTrue(
                authorized.startswith(b"HTTP/1.1 400 " if path == "check" else b"HTTP/1.1 200 "), authorized
            )
        for path in ("", "state.json", "run.json", "store.json"):
            read = harness.http(f"GET /{path} HTTP/1.1\r\nHost: localhost\r\nAccept: text/html\r\n\r\n".encode())
            self.assertTrue(read.startswith(b"HTTP/1.1 200 "))
            self.assertNotIn(token.hex().encode(), read)
