"""The multiplexer: routing, dropped connections and shutdown."""

from __future__ import annotations

import re
from itertools import combinations, pairwise
from unittest import mock

from twisted.logger import LogLevel

from flodl_tw.core.wire.framing import (
    CONTROL_MAGIC,
    DATA_MAGIC,
    FRAME_MAGIC,
    HTTP_MAGICS,
    JOIN_MAGIC,
    RENDEZVOUS_MAGIC,
    STORE_MAGIC,
)
from flodl_tw.core.wire.messages import Accept
from flodl_tw.limits import MAX_WARNED_ADDRESSES, Limits
from flodl_tw.logs import rate_limit
from flodl_tw.testing import ClockedController, FakeDial, SimulatedClient, make_hello
from tests.support.in_memory import InMemoryTestCase, window

GET = b"GET /state.json HTTP/1.1\r\nHost: 10.0.0.100\r\n\r\n"
UNSERVED = {RENDEZVOUS_MAGIC: "rendezvous", DATA_MAGIC: "data", CONTROL_MAGIC: "control", STORE_MAGIC: "store"}
METHODS = {b"GET ": "GET", b"POST": "POST", b"HEAD": "HEAD", b"OPTI": "OPTIONS", b"PUT ": "PUT"}
METHODS |= {b"DELE": "DELETE", b"PATC": "PATCH"}
FIRST_BYTES = (
    *((magic, f"{METHODS[magic]} /start HTTP/1.1\r\nHost: 10.0.0.100\r\n\r\n".encode()) for magic in HTTP_MAGICS),
    (b"GET ", GET),
    (JOIN_MAGIC, SimulatedClient().hello(make_hello())),
    *((magic, magic + b"and what follows") for magic in UNSERVED),
    (b"SSH-", b"SSH-2.0-OpenSSH_9.6\r\n"),
    (b"\x16\x03\x01\x00", b"\x16\x03\x01\x00\xa5TLS"),
)


def strip_date_and_nonce(response: bytes) -> bytes:
    return re.sub(rb"(?im)^(date|flodl-nonce):.*\r\n", b"", response)


class SplitTests(InMemoryTestCase):
    def outcome(self, parts: list[bytes]) -> tuple[object, ...]:
        """Send the parts 1 s apart and return every observable effect."""
        harness = ClockedController()
        self.clear_log()
        conn = harness.dial("10.0.0.7")
        for part in parts[:-1]:
            conn.send(part)
            harness.clock.advance(1)
        harness.clock.advance(4.5 - harness.clock.seconds())
        conn.send(parts[-1])
        harness.turn()
        response = strip_date_and_nonce(conn.received())
        if parts[0][:1] == JOIN_MAGIC[:1] and response:
            (accept,) = conn.talk.feed(response)
            self.assertIsInstance(accept, Accept)
            response = repr((accept.ranks, accept.formation_wait_secs)).encode()
        return response, conn.closed, self.lines(), harness.ends(), harness.state()

    def test_routing_is_independent_of_magic_fragmentation(self) -> None:
        for magic, complete in FIRST_BYTES:
            expected = self.outcome([complete])
            if magic in HTTP_MAGICS:
                self.assertTrue(expected[0].startswith(b"HTTP/1.1 "), magic)
            for size in (1, 2, 3, 4):
                for cuts in combinations((1, 2, 3, 4), size):
                    edges = (0, *cuts, len(complete))
                    parts = [complete[start:end] for start, end in pairwise(edges)]
                    self.assertEqual(self.outcome(parts), expected, f"{magic!r} cut at {cuts}")

    def test_hello_and_request_may_be_split_anywhere(self) -> None:
        for complete in (SimulatedClient().hello(make_hello()), GET):
            expected = self.outcome([complete])
            for cut in range(1, len(complete)):
                self.assertEqual(self.outcome([complete[:cut], complete[cut:]]), expected, f"{complete!r} cut at {cut}")

    def test_channel_receives_every_byte_once_in_order(self) -> None:
        class Recorder:
            def __init__(self) -> None:
                self.data: list[bytes] = []

            def makeConnection(self, transport: object) -> None:
                self.data.append(b"made")

            def dataReceived(self, data: bytes) -> None:
                self.data.append(data)

            def connectionLost(self, reason: object) -> None:
                self.data.append(b"lost")

        for parts in ([b"ab", b"cd", b"efg", b"h"], [b"a", b"b", b"c", b"d", b"e"], [b"abcdefgh"], [b"abc", b"defgh"]):
            harness = ClockedController()
            recorder = Recorder()
            harness.front.routes = {b"abcd": mock.Mock(buildProtocol=mock.Mock(return_value=recorder))}
            conn = harness.dial()
            for part in parts:
                conn.send(part)
            self.assertEqual(recorder.data[0], b"made")
            self.assertEqual(b"".join(recorder.data[1:]), b"".join(parts))
            conn.reset()
            self.assertEqual(recorder.data[-1], b"lost")
            self.assertEqual(recorder.data.count(b"lost"), 1)

    def test_embedded_magic_does_not_switch_channel(self) -> None:
        harness = ClockedController()
        body = SimulatedClient().hello(make_hello())
        response = harness.http(b"POST /start HTTP/1.1\r\nHost: x\r\nContent-Length: %d\r\n\r\n" % len(body) + body)
        self.assertTrue(response.startswith(b"HTTP/1.1 403 "))
        conn = harness.dial()
        conn.send(JOIN_MAGIC + GET)
        harness.turn()
        self.assertEqual((conn.received(), conn.closed), (b"", True))
        self.assertEqual(harness.state()["joined_hosts"], 0)


class DropTests(InMemoryTestCase):
    def setUp(self) -> None:
        super().setUp()
        self.harness = ClockedController()
        self.clear_log()

    def test_each_drop_has_one_line_that_names_the_peer_and_the_reason(self) -> None:
        table = (
            (b"SSH-2.0-x\r\n", "unknown-channel", "SSH"),
            (b"PROXY TCP4 10.0.0.7 10.0.0.1 4 5\r\n", "unknown-channel", "PROXY protocol header"),
            (b"\r\n\r\n\0\r\nQUIT\n\x21", "unknown-channel", "send-proxy-v2"),
            (b"\x16\x03\x01\2\0\1\0", "unknown-channel", "--tls-cert"),
            (b"\x16\x03\x03\2\0\1\0", "unknown-channel", "TLS"),
            (b"PRI * HTTP/2.0\r\n\r\n", "unknown-channel", "HTTP/2"),
            (b"CONNECT ctl:29500 HTTP/1.1\r\n", "unknown-channel", "CONNECT"),
            (b"\x16\x07\x01\2", "unknown-channel", "16070102"),
            (b"\0\0\0\0", "unknown-channel", "00000000"),
            (b"get / HTTP/1.1\r\n", "unknown-channel", "67657420"),
            (b"\3\4\0\0\0\0\0\0\0/key", "unknown-channel", "MASTER_ADDR=rank0"),
            *((magic, "unserved-channel", f"the {name} channel") for magic, name in UNSERVED.items()),
        )
        for sent, code, reason in table:
            self.harness = ClockedController()
            self.clear_log()
            conn = self.harness.dial("10.0.0.5", port=4711)
            conn.send(sent)
            self.harness.turn()
            self.assertTrue(conn.closed, sent)
            self.assertTrue(conn.transport.aborted, sent)
            self.assertEqual(conn.received(), b"")
            self.line("10.0.0.5:4711", reason, level=LogLevel.info)
            self.assertEqual(len(self.lines()), 1)
            self.assertEqual(self.harness.ends(), {code: 1})

    def test_upgrade_hint_only_for_old_store_protocol(self) -> None:
        for sent, has_hint in ((b"\3\5\0\0", False), (b"\3\0\0\0", True), (b"\3\5\0\1", False), (b"\4\5\0\0", False)):
            harness = ClockedController()
            self.clear_log()
            harness.dial().send(sent)
            (line,) = self.lines()
            self.assertEqual("torch 2.2" in line, has_hint, line)

    def test_magic_times_out_5_s_after_accept(self) -> None:
        for sent in (b"", b"\xe3", b"GE", JOIN_MAGIC[:3]):
            self.harness = ClockedController()
            self.clear_log()
            conn = self.harness.dial("10.0.0.5", port=4711)
            self.harness.clock.advance(4)
            conn.send(sent) if sent else None
            self.harness.clock.advance(0.999)
            self.assertFalse(conn.transport.aborted, sent)
            self.harness.clock.advance(0.001)
            self.harness.turn()
            self.assertTrue(conn.closed, sent)
            self.line("10.0.0.5:4711", "no channel", "5 s")
            self.assertEqual(len(self.lines()), 1)

    def test_magic_deadline_is_scaled(self) -> None:
        harness = ClockedController(limits=Limits.at(3))
        conn = harness.dial()
        harness.clock.advance(14.9)
        self.assertFalse(conn.transport.aborted)
        harness.clock.advance(0.1)
        self.assertTrue(conn.transport.aborted)

    def test_drop_log_is_rate_limited_per_address(self) -> None:
        for _ in range(3):
            for _ in range(10):
                self.harness.dial("10.0.0.5").send(b"\0\0\0\0")
            self.harness.clock.advance(10)
        self.harness.dial("10.0.0.6").send(b"\0\0\0\0")
        self.harness.dial("10.0.0.5").send(RENDEZVOUS_MAGIC)
        self.assertEqual(len(self.lines()), 3)
        self.harness.clock.advance(31)
        self.line("29 more from 10.0.0.5", "60 s", "unknown-channel", "dropped 10.0.0.5:")
        self.harness.dial("10.0.0.5").send(b"\0\0\0\0")
        self.assertEqual(len(self.lines()), 4)
        self.harness.clock.advance(61)
        self.line("1 more from 10.0.0.5")
        self.harness.clock.advance(61)
        self.harness.dial("10.0.0.5").send(b"\0\0\0\0")
        self.assertEqual(len(self.lines()), 6)

    def test_drop_log_is_bounded_across_addresses(self) -> None:
        self.patch(rate_limit, "MAX_KEYS", 10)
        for number in range(30):
            self.harness.dial(f"10.1.0.{number}").send(b"\0\0\0\0")
            self.harness.clock.advance(0)
        self.assertEqual(len(self.lines()), 11)
        self.harness.clock.advance(61)
        self.line("19 more from other addresses")

    def test_suppressed_count_is_logged_at_shutdown(self) -> None:
        for _ in range(3):
            self.harness.dial("10.0.0.5").send(b"\0\0\0\0")
        self.harness.server.stopService()
        self.harness.clock.advance(5)
        self.line("2 more from 10.0.0.5")
        self.assert_idle(self.harness)

    def test_idle_connections_do_not_block_others(self) -> None:
        silent = [self.harness.dial(port=port) for port in range(100)]
        self.assertIsInstance(self.harness.dial().join(), Accept)
        self.assertTrue(self.harness.http(GET).startswith(b"HTTP/1.1 200 "))
        self.assertFalse(any(conn.closed for conn in silent))

    def test_second_chunk_after_a_drop_does_nothing(self) -> None:
        conn = self.harness.dial("10.0.0.5")
        conn.send(b"SSH-")
        # FakeDial.send() would discard these.
        conn.transport.protocol.dataReceived(SimulatedClient().hello(make_hello()))
        conn.transport.protocol.dataReceived(b"SSH-")
        self.harness.turn()
        self.assertEqual(len(self.lines()), 1)
        self.assertEqual(self.harness.ends(), {"unknown-channel": 1})
        self.assertEqual(self.harness.state()["joined_hosts"], 0)

    def test_short_probe_is_counted_but_not_logged(self) -> None:
        ends = (FakeDial.hang_up, FakeDial.reset)
        for end in ends:
            for sent in (b"", b"G", b"\xe3\x17", JOIN_MAGIC[:3]):
                conn = self.harness.dial()
                if sent:
                    conn.send(sent)
                end(conn)
                self.harness.turn()
                self.assertTrue(conn.closed)
        self.harness.clock.advance(60)
        self.assertEqual(self.lines(), [])
        self.assertEqual(self.lines(LogLevel.debug), [])
        self.assertEqual(self.harness.ends(), {"before-channel": 8})
        self.assertEqual((len(self.harness.front), len(self.harness.front.pending)), (0, 0))

    def test_truncated_hello_is_counted_but_not_logged(self) -> None:
        complete = SimulatedClient().hello(make_hello())
        count = 0
        for end in (FakeDial.hang_up, FakeDial.reset):
            for cut in (4, 5, 8, 27, 28, 29, len(complete) - 1):
                conn = self.harness.dial()
                conn.send(complete[:cut])
                end(conn)
                self.harness.turn()
                count += 1
                self.assertTrue(conn.closed, cut)
        self.harness.clock.advance(60)
        self.assertEqual(self.lines(), [])
        self.assertEqual(self.harness.ends(), {"cut-off-hello": count})

    def test_truncated_request_is_counted_but_not_logged(self) -> None:
        count = 0
        for end in (FakeDial.hang_up, FakeDial.reset):
            for sent in (b"GET ", b"GET / HT", GET[:-1]):
                conn = self.harness.dial()
                conn.send(sent)
                end(conn)
                self.harness.turn()
                count += 1
                self.assertEqual((conn.received(), conn.closed), (b"", True), sent)
        self.harness.clock.advance(60)
        self.assertEqual(self.lines(), [])
        self.assertEqual(self.harness.ends(), {"cut-off-request": count})

    def test_thousand_probes_change_nothing(self) -> None:
        before = self.harness.state()
        for number in range(1000):
            conn = self.harness.dial()
            conn.send((JOIN_MAGIC + FRAME_MAGIC)[: number % 9] or b"\xe3")
            conn.hang_up() if number % 2 else conn.reset()
        self.harness.turn()
        self.assertEqual(self.lines(), [])
        self.assertEqual(self.harness.state(), before)
        self.assertEqual(sum(self.harness.ends().values()), 1000)
        self.assertEqual((len(self.harness.front), len(self.harness.front.pending)), (0, 0))


class HalfCloseTests(InMemoryTestCase):
    def test_pending_connection_is_closed(self) -> None:
        for sent in (b"", b"GE", JOIN_MAGIC, JOIN_MAGIC + FRAME_MAGIC):
            harness = ClockedController()
            conn = harness.dial()
            if sent:
                conn.send(sent)
            conn.half_close()
            harness.turn()
            self.assertEqual((conn.closed, conn.received()), (True, b""), sent)

    def test_member_departs(self) -> None:
        harness = ClockedController(window(min_rank_start=2))
        conn = harness.dial()
        conn.join()
        conn.half_close()
        self.assertEqual(harness.state()["joined_hosts"], 0)
        harness.turn()
        self.assertTrue(conn.closed)

    def test_http_client_receives_response(self) -> None:
        harness = ClockedController()
        conn = harness.dial()
        conn.send(GET)
        conn.half_close()
        harness.turn()
        self.assertTrue(conn.received().startswith(b"HTTP/1.1 200 OK\r\n"))
        self.assertTrue(conn.closed)

    def test_peer_that_is_refused_still_gets_its_reject(self) -> None:
        harness = ClockedController()
        conn = harness.dial()
        conn.send(conn.talk.hello(make_hello(host=" ")))
        conn.half_close()
        harness.turn()
        (reject,) = conn.messages()
        self.assertTrue(reject.reason.startswith("bad-host: "))
        self.assertTrue(conn.closed)
        self.assertEqual(harness.ends(), {})


class PublicPeerTests(InMemoryTestCase):
    def warnings(self) -> list[str]:
        return [line for line in self.lines(LogLevel.warn) if "public address" in line]

    def test_only_public_addresses_cause_warning(self) -> None:
        table = (
            ("127.0.0.1", False),
            ("127.200.0.9", False),
            ("10.255.0.1", False),
            ("172.16.0.1", False),
            ("172.31.255.255", False),
            ("192.168.4.4", False),
            ("169.254.1.1", False),
            ("100.64.0.1", False),
            ("100.127.255.255", False),
            ("::1", False),
            ("fe80::1", False),
            ("fd00::1", False),
            ("::ffff:10.0.0.1", False),
            ("8.8.8.8", True),
            ("172.32.0.1", True),
            ("192.0.2.1", True),
            ("100.128.0.1", True),
            ("2001:db8::1", True),
            ("::ffff:9.9.9.9", True),
        )
        harness = ClockedController()
        for host, public in table:
            self.clear_log()
            harness.dial(host)
            self.assertEqual(len(self.warnings()), int(public), host)

    def test_warning_is_logged_once_per_normalized_address(self) -> None:
        harness = ClockedController()
        for host in ("::ffff:8.8.8.8", "8.8.8.8", "::ffff:8.8.8.8"):
            harness.dial(host)
        (warning,) = self.warnings()
        self.assertIn(" 8.8.8.8", warning)
        harness.dial("8.8.4.4")
        self.assertEqual(len(self.warnings()), 2)

    def test_warning_count_is_bounded(self) -> None:
        harness = ClockedController(max_pending=1 << 20)
        for number in range(MAX_WARNED_ADDRESSES + 50):
            harness.dial(f"8.8.{number // 250}.{number % 250}").reset()
        self.assertEqual(len(self.warnings()), MAX_WARNED_ADDRESSES)

    def test_log_lines_show_a_mapped_peer_as_ipv4_and_an_ipv6_one_in_brackets(self) -> None:
        harness = ClockedController()
        for host, formatted in (("::ffff:10.1.2.3", "10.1.2.3:77"), ("fd00::7", "[fd00::7]:77")):
            self.clear_log()
            harness.dial(host, port=77).send(b"SSH-")
            self.line(f"dropped {formatted}:")


class CloseAllTests(InMemoryTestCase):
    def closing(self, harness: ClockedController) -> list[float]:
        """Stop the server and return a list that receives the completion time."""
        fired: list[float] = []
        harness.server.stopService().addCallback(lambda _: fired.append(harness.clock.seconds()))
        return fired

    def test_shutdown_without_connections_is_immediate(self) -> None:
        harness = ClockedController()
        self.assertEqual(self.closing(harness), [0])

    def test_pending_connections_are_aborted_immediately(self) -> None:
        harness = ClockedController()
        conns = [harness.dial(port=port) for port in range(5)]
        for conn, sent in zip(conns, (b"", b"GE", JOIN_MAGIC, JOIN_MAGIC + FRAME_MAGIC, b"GET / HT"), strict=True):
            if sent:
                conn.send(sent)
        fired = self.closing(harness)
        harness.turn()
        self.assertEqual([conn.transport.aborted for conn in conns], [True] * 5)
        self.assertEqual(fired, [0])
        self.assertEqual(self.flushLoggedErrors(), [])
        self.assert_idle(harness)

    def test_peer_that_does_not_read_is_aborted_after_two_seconds(self) -> None:
        harness = ClockedController(window(min_rank_start=9))
        readers = harness.dial("10.0.0.1"), harness.dial("10.0.0.2", reads=False)
        for number, conn in enumerate(readers):
            conn.join(host=f"h{number}")
        harness.turn()
        fired = self.closing(harness)
        harness.turn()
        self.assertEqual([conn.closed for conn in readers], [True, False])
        harness.clock.advance(1.999)
        self.assertFalse(readers[1].transport.aborted)
        self.assertEqual(fired, [])
        harness.clock.advance(0.001)
        harness.turn()
        self.assertTrue(readers[1].closed)
        self.assertEqual(fired, [2])

    def test_shutdown_cancels_timers(self) -> None:
        harness = ClockedController(window(min_rank_start=9))
        for number, reads in enumerate((True, False)):
            harness.dial(reads=reads).join(host=f"h{number}")
        harness.dial(reads=False).send(JOIN_MAGIC)
        harness.dial(reads=False).send(b"GET / HT")
        harness.dial(reads=False)
        fired = self.closing(harness)
        harness.clock.advance(2)
        harness.turn()
        self.assertEqual(fired, [2])
        self.assert_idle(harness)

    def test_connection_during_shutdown_is_dropped(self) -> None:
        harness = ClockedController(window(min_rank_start=9))
        harness.dial(reads=False).join()
        fired = self.closing(harness)
        late = harness.dial("10.0.0.9")
        harness.turn()
        self.assertTrue(late.closed)
        self.assertEqual(fired, [])
        harness.clock.advance(2)
        self.assertEqual(fired, [2])

    def test_connection_after_shutdown_is_dropped(self) -> None:
        harness = ClockedController()
        fired = self.closing(harness)
        late = harness.dial("10.0.0.9")
        harness.turn()
        self.assertTrue(late.closed)
        self.assertEqual(fired, [0])
