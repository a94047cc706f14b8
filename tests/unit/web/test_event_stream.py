"""``GET /events``: delivery, resumption and slow clients."""

from __future__ import annotations

import json
from typing import Any
from unittest import mock

from flodl_tw.core.run.events import TrainingStarted
from flodl_tw.core.run.settings import RunSettings
from flodl_tw.testing import ClockedController, FakeDial
from flodl_tw.web.event_stream import LINGER_SECS
from tests.support.http_messages import HttpResponse, build_request
from tests.support.in_memory import InMemoryTestCase, join_hosts, window

BATCH_SECS = 0.25


def parse_events(data: bytes) -> list[tuple[str, str, Any]]:
    """Parse server-sent events into (id, name, data), skipping comments."""
    events = []
    if data.startswith(b"HTTP/"):
        data = data.partition(b"\r\n\r\n")[2]
    for block in data.decode().split("\n\n"):
        fields = dict(line.split(": ", 1) for line in block.split("\n") if line and not line.startswith(":"))
        if fields:
            events.append((fields.get("id", ""), fields["event"], json.loads(fields["data"])))
    return events


class StreamTestCase(InMemoryTestCase):
    def setUp(self) -> None:
        super().setUp()
        self.harness = ClockedController(window(min_rank_start=99))
        self.clear_log()

    def listen(self, path: str = "/events", *headers: str, reads: bool = True) -> FakeDial:
        conn = self.harness.dial("127.0.0.1", reads=reads)
        conn.send(build_request("GET", path, *headers))
        self.harness.turn()
        return conn

    def read_events(self, conn: FakeDial) -> list[tuple[str, str]]:
        return [(number, name) for number, name, _ in parse_events(conn.received())]


class ListeningTests(StreamTestCase):
    def test_stream_has_sse_headers_and_stays_open(self) -> None:
        conn = self.listen()
        head, _, rest = conn.received().partition(b"\r\n\r\n")
        response = HttpResponse(head)
        headers = {"content-type": "text/event-stream", "cache-control": "no-cache", "connection": "close"}
        headers["x-accel-buffering"] = "no"
        self.assertEqual((response.code, response.headers), (200, headers))
        self.assertEqual(rest, b":\n\n")
        self.assertFalse(conn.closed)

    def test_final_state_goes_only_to_clients_that_request_it(self) -> None:
        conns = self.listen(), self.listen("/events?final=1")
        self.harness.controller.stop()
        self.harness.front.routes[b"GET "].notifier.close()
        plain, (*events, (_, name, run)) = (parse_events(conn.received()) for conn in conns)
        self.assertEqual((events, name, run["phase"]), (plain, "final", "failed"))

    def stop_with_page(self):
        """Stop the server. Return a dashboard's stream, and a list that is empty until the server has stopped."""
        page = self.listen("/events?final=1&linger=1")
        stopped = []
        self.harness.server.stopService().addCallback(stopped.append)
        self.harness.turn()
        self.assertEqual(self.read_events(page)[-1], ("", "final"))
        return page, stopped

    def test_stopping_server_answers_a_page_until_it_closes_its_stream(self) -> None:
        page, stopped = self.stop_with_page()
        self.assertEqual(HttpResponse(self.harness.http(build_request("GET", "/run.json"))).code, 200)
        self.assertEqual(stopped, [])
        page.hang_up()
        self.harness.turn()
        self.assertEqual(stopped, [None])

    def test_stopping_server_waits_only_briefly_for_a_page(self) -> None:
        page, stopped = self.stop_with_page()
        self.harness.clock.advance(LINGER_SECS)
        self.harness.turn()
        self.assertEqual((page.closed, stopped), (True, [None]))

    def test_events_are_batched_with_id_name_and_data(self) -> None:
        conns = [self.listen() for _ in range(3)]
        for conn in conns:
            conn.received()
        join_hosts(self.harness, 2)
        self.harness.turn()
        self.assertEqual(conns[0].received(), b"")
        self.harness.clock.advance(BATCH_SECS)
        first, *others = [conn.received() for conn in conns]
        self.assertEqual(others, [first, first])
        (number, name, data), (second, _, _) = parse_events(first)
        self.assertEqual((number, name, second), ("2", "host-joined", "3"))
        self.assertEqual((data["seq"], data["host"], data["ranks"]), (2, "h0", [0]))
        self.line(data["text"][:20])
        join_hosts(self.harness, 1)
        self.harness.clock.advance(BATCH_SECS)
        self.assertEqual(self.read_events(conns[0]), [("4", "host-refused")])

    def test_reconnect_replays_missed_events(self) -> None:
        join_hosts(self.harness, 3)
        for conn in (self.listen("/events?since=2"), self.listen("/events?since=0", "Last-Event-ID: 2")):
            self.assertEqual(self.read_events(conn), [("3", "host-joined"), ("4", "host-joined")])

    @mock.patch("flodl_tw.logs.journal.MAX_RECENT_EVENTS", 8)
    def test_expired_or_future_id_yields_gap(self) -> None:
        self.harness = ClockedController()
        for _ in range(8):
            self.harness.controller.journal.publish("run", TrainingStarted(0))
        for since in ("0", "999999"):
            conn = self.listen(f"/events?since={since}")
            self.assertEqual(parse_events(conn.received()), [("9", "gap", {"seq": 9})])
            self.assertFalse(conn.closed)

    def test_non_numeric_id_is_400(self) -> None:
        conn = self.listen("/events", "Last-Event-ID: x")
        response = HttpResponse(conn.received())
        self.assertEqual((response.code, list(json.loads(response.body))), (400, ["error"]))
        self.assertIn("'x'", json.loads(response.body)["error"])

    def test_head_request_closes(self) -> None:
        conn = self.harness.dial()
        conn.send(build_request("HEAD", "/events"))
        self.harness.turn()
        response = HttpResponse(conn.received(), bodiless=True)
        self.assertEqual(
            (response.code, response.headers["content-type"], conn.closed), (200, "text/event-stream", True)
        )

    def test_shutdown_flushes_run_ended(self) -> None:
        conn = self.listen()
        conn.received()
        stopped = self.harness.server.stopService()
        self.harness.turn()
        self.successResultOf(stopped)
        self.assertEqual(self.read_events(conn), [("2", "run-ended")])
        self.assertTrue(conn.closed)
        self.assert_idle(self.harness)


class LifetimeTests(StreamTestCase):
    def test_idle_stream_receives_keepalives(self) -> None:
        conn = self.listen()
        conn.received()
        for _ in range(20):
            self.harness.clock.advance(15)
            self.assertEqual(conn.received(), b":\n\n")
        self.assertFalse(conn.closed)

    def test_disconnect_releases_resources(self) -> None:
        for end in ("hang_up", "reset"):
            conn = self.listen()
            getattr(conn, end)()
            self.harness.turn()
            self.assertTrue(conn.closed)
        self.assertEqual(len(self.harness.front), 0)
        join_hosts(self.harness, 1)
        self.harness.clock.advance(BATCH_SECS)
        self.assertEqual((self.flushLoggedErrors(), self.harness.ends()), ([], {}))
        self.harness.server.stopService()
        self.harness.turn()
        self.assert_idle(self.harness)

    def test_stream_over_limit_is_503_with_hint(self) -> None:
        with mock.patch("flodl_tw.web.factory.MAX_LISTENERS", 2):
            self.harness = ClockedController(RunSettings())
            first, _, third = [self.listen() for _ in range(3)]
        response = HttpResponse(third.received())
        self.assertEqual((response.code, third.closed), (503, True))
        self.assertIn("/run.json?since=SEQ", json.loads(response.body)["error"])
        first.hang_up()
        self.assertTrue(self.listen().received().startswith(b"HTTP/1.1 200 "))

    @mock.patch("flodl_tw.web.factory.MAX_RESPONSES", 2)
    def test_streams_are_exempt_from_response_eviction(self) -> None:
        self.harness = ClockedController()
        conns = [self.listen() for _ in range(5)]
        for _ in range(5):
            self.harness.dial("10.0.0.9", reads=False).send(build_request("GET", "/state.json"))
        self.harness.turn()
        self.assertEqual([conn.closed for conn in conns], [False] * 5)
        self.assertEqual(self.harness.ends(), {"unread-answer": 3})


class SlowClientTests(StreamTestCase):
    def test_resumed_client_receives_backlog(self) -> None:
        conn = self.listen()
        conn.received()
        conn.transport.producer.pauseProducing()
        join_hosts(self.harness, 200)
        self.harness.clock.advance(15)
        self.assertEqual(conn.received(), b"")
        conn.transport.producer.resumeProducing()
        self.assertEqual([number for number, _ in self.read_events(conn)], [str(seq) for seq in range(2, 202)])

    def test_client_paused_for_two_keepalives_is_dropped(self) -> None:
        conn = self.listen(reads=False)
        conn.received()
        conn.transport.producer.pauseProducing()
        self.harness.clock.advance(15)
        self.assertFalse(conn.transport.disconnecting)
        self.harness.clock.advance(15)
        self.assertEqual(self.read_events(conn), [("", "dropped")])
        self.line("dropped 127.0.0.1:40000", "event stream")
        self.assertEqual(self.harness.ends(), {"unread-answer": 1})
        self.harness.clock.advance(2)
        self.harness.turn()
        self.assertTrue(conn.closed)

    def test_shutdown_unregisters_paused_producer(self) -> None:
        conn = self.listen()
        conn.transport.producer.pauseProducing()
        self.harness.server.stopService()
        conn.transport.producer.resumeProducing()
        self.assertIsNone(conn.transport.producer)
