"""Memory limits for unread HTTP responses."""

from __future__ import annotations

import gc
import sys
from unittest import mock

from flodl_tw.core.run.settings import OnLoss
from flodl_tw.testing import ClockedController, make_hello
from flodl_tw.testing.memory import FakeTransport
from flodl_tw.web.in_flight import InFlightResponses
from flodl_tw.web.resource import HOLD_SECS
from flodl_tw.web.responses import STREAMING_THRESHOLD
from flodl_tw.web.run_json import RunJson
from tests.support.in_memory import InMemoryTestCase, join_hosts, window

STATE = b"GET /state.json HTTP/1.1\r\nHost: ctl\r\n\r\n"


class Reader:
    def __init__(self) -> None:
        self.is_evicted = False

    def evict(self) -> None:
        self.is_evicted = True


class UnreadTests(InMemoryTestCase):
    def test_state_body_is_cached_until_it_changes(self) -> None:
        harness = ClockedController(window(min_rank_start=99))
        conns = join_hosts(harness, 3)
        body = harness.controller.state_json()
        self.assertIs(harness.controller.state_json(), body)
        harness.clock.advance(1)
        self.assertNotEqual(harness.controller.state_json(), body)
        conns[0].reset()
        self.assertEqual(len(harness.state()["members"]), 2)

    @mock.patch("flodl_tw.web.factory.MAX_RESPONSES", 4)
    def test_unread_responses_are_limited_and_do_not_block_joins(self) -> None:
        harness = ClockedController(window(min_rank_start=99))
        stuck = [harness.dial("10.0.0.9", reads=False) for _ in range(9)]
        for conn in stuck:
            conn.send(STATE)
        harness.turn()
        is_evicted = [conn.closed for conn in stuck]
        self.assertEqual(is_evicted, [True] * 5 + [False] * 4)
        self.assertEqual(harness.ends(), {"unread-answer": 5})
        self.assertTrue(harness.http(STATE).startswith(b"HTTP/1.1 200 "))
        join_hosts(harness, 1)
        self.assertEqual(harness.state()["joined_hosts"], 1)

    def test_disconnect_frees_body_without_gc(self) -> None:
        harness = ClockedController(window(min_rank_start=99999))
        join_hosts(harness, 20, 256)
        harness.http(STATE)
        self.addCleanup(gc.enable)
        gc.disable()
        body = harness.controller.state_json()
        self.assertGreater(len(body), 2 * STREAMING_THRESHOLD)
        before = sys.getrefcount(body)
        conns = [harness.dial(reads=False) for _ in range(9)]
        # Simulate a send buffer that fills on the first write.
        full = mock.patch.object(FakeTransport, "write", lambda self, data: self.producer.pauseProducing())
        with full:
            for conn in conns:
                conn.send(STATE)
        self.assertGreaterEqual(sys.getrefcount(body), before + 9)
        for conn in conns:
            conn.reset()
        harness.turn()
        self.assertEqual(sys.getrefcount(body), before)

    def test_disconnect_during_long_poll_logs_no_error(self) -> None:
        harness = ClockedController(window(min_rank_start=1))
        with mock.patch("flodl_tw.web.run_json.RunJson.body", return_value=b"x" * 3 * STREAMING_THRESHOLD):
            for leaves in (True, False):
                conn = harness.dial()
                conn.send(f"GET /run.json?wait={harness.controller.run.run_id} HTTP/1.1\r\nHost: ctl\r\n\r\n".encode())
                if leaves:
                    conn.reset()
                harness.clock.advance(HOLD_SECS)
                self.assertEqual(len(conn.received()) > 2 * STREAMING_THRESHOLD, not leaves)
        self.assertEqual(self.flushLoggedErrors(), [])

    def test_run_json_is_cached_until_it_changes(self) -> None:
        harness = ClockedController(window(target_ranks=2, on_loss=OnLoss.CONTINUE))
        run_json = RunJson(harness.controller, harness.front)
        seen = [run_json.body()]

        def changed() -> str:
            harness.turn()
            seen.append(run_json.body())
            self.assertNotIn(seen[-1], seen[:-1])
            self.assertIs(run_json.body(), seen[-1])
            return seen[-1].decode()

        first = harness.dial("10.0.0.1")
        first.join(make_hello("h0"))
        self.assertIn('"host":"h0"', changed())
        second = harness.dial("10.0.0.2")
        second.join(make_hello("h1"))
        self.assertIn("training", changed())
        for conn in (first, second):
            conn.messages()
        first.send(first.talk.encode_exit(first.talk.ranks[0], 3))
        self.assertIn('"rank":0,"code":3', changed())
        first.hang_up()
        self.assertIn('"link":"closed"', changed())
        harness.dial().send(b"nois")
        self.assertIn('"unknown-channel":1', changed())

    def test_byte_limit_counts_shared_body_once(self) -> None:
        responses = InFlightResponses(10, 100)
        shared = b"s" * 60
        many = [Reader() for _ in range(5)]
        for reader in many:
            responses.add(reader, shared)
        self.assertEqual(len(responses), 5)
        other, last = Reader(), Reader()
        responses.add(other, b"o" * 60)
        self.assertTrue(all(reader.is_evicted for reader in many))
        responses.add(last, b"l" * 1000)
        self.assertEqual((other.is_evicted, last.is_evicted, len(responses)), (True, False, 1))
        responses.remove(last)
        responses.remove(last)
        self.assertEqual(len(responses), 0)
