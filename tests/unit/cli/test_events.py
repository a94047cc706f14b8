"""Tests for the ``events`` and ``runs`` commands."""

from __future__ import annotations

import json
import tempfile
from functools import partial
from pathlib import Path
from typing import Any
from unittest.mock import patch

from treq.client import HTTPClient
from treq.testing import StubTreq
from twisted.internet.defer import Deferred

from flodl_tw.cli.client import RequestError
from flodl_tw.cli.events import MAX_EVENT_BYTES, EventReader, show_events
from flodl_tw.cli.events import _as_text as as_text
from flodl_tw.cli.runs import show_runs
from flodl_tw.cli.screen import RED
from flodl_tw.core.wire.extensions import CanRestart, Ready
from flodl_tw.storage import run_archive
from flodl_tw.testing import ClockedController
from flodl_tw.web.event_stream import encode_event
from tests.support.in_memory import join_hosts, window
from tests.support.operator_commands import NOT_A_CONTROLLER, FailingAgent, OperatorTestCase, Pages


class EventReaderTests(OperatorTestCase):
    def test_reassembles_events_and_skips_comments(self) -> None:
        payload = {"text": "a: b\n\nc"}
        data = b":\n\n" + encode_event("host-left", payload, 7) + b":\n\n" + encode_event("dropped", {}) + b"event: x"
        for size in (1, 5, len(data)):
            reader = EventReader(3)
            found = [event for at in range(0, len(data), size) for event in reader.feed(data[at : at + size])]
            self.assertEqual(
                [(name, json.loads(text)) for name, text in found], [("host-left", payload), ("dropped", {})]
            )
            self.assertEqual(reader.seq, 7)

    def test_oversized_line_is_refused(self) -> None:
        with self.assertRaises(RequestError):
            list(EventReader(0).feed(b"x" * (MAX_EVENT_BYTES + 1)))


class EventsTests(OperatorTestCase):
    def site(self, server: ClockedController) -> Pages:
        journal = server.controller.journal
        payload = b"".join(encode_event(each.payload.NAME, each.as_json(), each.seq) for each in journal.since(0) or ())
        return Pages({b"/run.json": json.dumps({"seq": journal.seq}).encode(), b"/events": payload})

    def run_events(self, http: Any, *, follow: bool = False) -> int:
        return self.command(self.client(http), partial(show_events, show=as_text, follow=follow))

    def test_prints_timestamped_events(self) -> None:
        server = self.create_server()
        join_hosts(server, 1)
        self.assertEqual(self.run_events(StubTreq(self.site(server))), 0)
        self.assertEqual(len(self.output), 2)
        self.assertRegex(self.output[1], r"^\d\d:\d\d:\d\d joined: 'h0' from 10.0.0.1 with rank 0")

    def test_follow_ends_when_controller_exits(self) -> None:
        server = self.create_server(settings=window(target_ranks=1))
        (connection,) = join_hosts(server, 1)
        server.turn()
        connection.send(connection.talk.encode_exit(0, 0))
        connection.hang_up()
        server.turn()
        http = StubTreq(self.site(server))
        client = self.client(http)
        following = Deferred.fromCoroutine(show_events(client, self.output.append, show=as_text, follow=True))
        self.assertNoResult(following)
        self.assertIn("the run is done", self.output[-1])
        http.request = HTTPClient(FailingAgent()).request
        client.clock.advance(2)  # type: ignore[attr-defined]
        self.assertEqual(self.successResultOf(following), 0)

    def test_control_characters_are_escaped(self) -> None:
        payload = {"time": 0, "level": "info", "text": "\x1b[2J"}
        self.assertTrue(as_text("x", json.dumps(payload)).endswith(" \\x1b[2J"))
        self.assertEqual(as_text("\x1b", "{}"), "(\\x1b)")

    def test_missing_event_stream_fails(self) -> None:
        self.assertEqual(self.run_events(StubTreq(Pages({}))), 1)
        self.assertIn("no event stream", self.output[0])
        self.output.clear()
        self.assertEqual(self.run_events(StubTreq(Pages({b"/run.json": b'{"seq":1}'}))), 1)
        self.assert_line(NOT_A_CONTROLLER, "/events?since=0", "404")


class RunsTests(OperatorTestCase):
    def runs(self, server: ClockedController, *, as_json: bool = False) -> int:
        body = server.http(b"GET /runs HTTP/1.0\r\n\r\n").partition(b"\r\n\r\n")[2]
        return self.command(self.client(StubTreq(Pages({b"/runs": body}))), partial(show_runs, as_json=as_json))

    def test_run_row_includes_result(self) -> None:
        temporary = tempfile.TemporaryDirectory()
        self.addCleanup(temporary.cleanup)
        server = self.create_server(settings=window(target_ranks=2), history=Path(temporary.name))
        connections = join_hosts(server, 2)
        server.turn()
        connections[1].send(connections[1].talk.encode_exit(1, 3))
        server.turn()
        self.assertEqual(self.runs(server), 0)
        head, row = self.output
        run = server.controller.run
        assert run.round is not None
        self.assertEqual(row.color, RED)
        self.assertEqual(head.split()[:3], ["STARTED", "DURATION", "RUN"])
        self.assertIn(
            f"{run.run_id}  1       2      2      {run.round.world.receipt}  failed: rank 1 of host 'h1'", row
        )
        self.output.clear()
        self.assertEqual(self.runs(server, as_json=True), 0)
        self.assertEqual(json.loads(self.output[0])["runs"][0]["run_id"], run.run_id)

    @patch.object(run_archive, "MAX_SUMMARY_ROUNDS", 2)
    def test_count_includes_rounds_that_the_summary_omits(self) -> None:
        temporary = tempfile.TemporaryDirectory()
        self.addCleanup(temporary.cleanup)
        server = self.create_server(settings=window(target_ranks=1), history=Path(temporary.name))
        (host,) = join_hosts(server, 1)
        server.turn()
        host.messages()
        for number in range(3):
            host.send(host.talk.encode_extension(CanRestart()))
            server.controller.run.request_restart("a test")
            server.turn()
            host.send(host.talk.encode_extension(Ready(number)))
            server.turn()

        self.assertEqual(self.runs(server), 0)
        self.assertIn(f"{server.controller.run.run_id}  4  ", self.output[1])

    def test_disabled_history_suggests_state_dir(self) -> None:
        self.assertEqual(self.runs(self.create_server()), 1)
        self.assert_line("--state-dir")
