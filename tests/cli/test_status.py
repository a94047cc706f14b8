"""Tests for ``status``, ``status --watch`` and ``wait``."""

from __future__ import annotations

import json
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from typing import Any

from treq.client import HTTPClient
from treq.testing import StubTreq
from twisted.internet.defer import CancelledError, Deferred
from twisted.internet.task import Clock

from flodl_tw.cli import operator
from flodl_tw.cli.client import ControllerClient
from flodl_tw.cli.status import show_status, wait_for_end, watch
from flodl_tw.core.run.settings import AfterRun, RoundSettings
from flodl_tw.core.status.run_json import run_summary
from flodl_tw.core.store.wire import Opcode, StoreLimits
from flodl_tw.core.wire.extensions import CanRestart
from flodl_tw.core.wire.rank_errors import RankError
from flodl_tw.testing import ClockedController
from tests.cli.test_operator import (
    HERE,
    INTEGER,
    NO_JSON,
    NOT_A_CONTROLLER,
    REFUSED,
    FailingAgent,
    OperatorTestCase,
    Pages,
)
from tests.core.store.queries import HELLO, many
from tests.in_memory import join_hosts, window

FAILED = "The run at 127.0.0.1:29500 has failed:"


class StatusTests(OperatorTestCase):
    def status(self, http: Any, *, as_json: bool = False) -> int:
        return self.command(self.client(http), partial(show_status, as_json=as_json))

    def test_full_output(self) -> None:
        server = self.create_server()
        server.clock.advance(8)
        join_hosts(server, 2, devices=4)
        self.assertEqual(self.status(self.http(server)), 0)
        self.assertEqual(
            self.output,
            [
                "The run at 127.0.0.1:29500 is staging: quorum reached with 8 ranks: "
                "start the run (flodl-tw start), 592 s left.",
                "  joined    8 ranks on 2 hosts; quorum 2 (met)",
                "  window    open until the operator starts the run",
                "  hard cap  the run fails in 9 min 52 s if no world has formed",
                "  start     manual, not requested yet (flodl-tw start)",
                "",
                "HOST  RANKS  DEVICES  GPUS                           LIBTORCH           JOINED AFTER  STATE",
                "h0    0-3    0-3      4 x NVIDIA H100 (80GB, sm_90)  precompiled/cu128  8 s           in",
                "h1    4-7    0-3      4 x NVIDIA H100 (80GB, sm_90)  precompiled/cu128  8 s           in",
            ],
        )

    def test_refused_hosts_are_listed(self) -> None:
        server = self.create_server()
        join_hosts(server, 1)
        for _ in range(2):
            server.dial("10.0.0.9").join(host="h0")
        self.assertEqual(self.status(self.http(server)), 0)
        self.assertTrue(
            self.output[-1].startswith("refused 0 s ago, 2 times: h0 at 10.0.0.9: duplicate-host: "), self.output
        )

    def test_falls_back_to_state_json(self) -> None:
        site = Pages({b"/state.json": self.create_server().controller.state_json()})
        self.assertEqual(self.status(StubTreq(site)), 0)
        self.assertIn("The run at 127.0.0.1:29500 is waiting: the join window is open.", self.output[0])

    def test_json_is_unmodified(self) -> None:
        server = self.create_server()
        server.dial().join(host="ü")
        self.assertEqual(self.status(self.http(server), as_json=True), 0)
        self.assertEqual(self.output, [server.controller.state_json().decode()])

    def failed(self, ranks: int = 1) -> ClockedController:
        """Create a run whose ranks all raised while a store client was waiting."""
        server = self.create_server(settings=replace(window(target_ranks=ranks), store=StoreLimits()))
        connection = server.dial()
        connection.join(devices=ranks)
        server.turn()
        connection.messages()
        server.dial().send(HELLO + many(Opcode.WAIT, b"/ready"))
        for rank in range(ranks):
            connection.send(
                connection.talk.encode_error_report(
                    rank, RankError("ValueError", "boom " + "x" * 500, "a.py:1 in f" + "y" * 200)
                )
            )
        connection.send(connection.talk.encode_exit(0, 1))
        server.clock.advance(7)
        return server

    def test_failed_run_shows_error_and_store_waiters(self) -> None:
        self.assertEqual(self.status(self.http(self.failed())), 0)
        expected = f"ValueError: boom {'x' * 500}, at a.py:1 in f{'y' * 200}"
        self.assertEqual(
            [*self.output[:2], *self.output[-2:]],
            [
                f"{FAILED} rank 0 of host 'gpu-a' exited with code 1.",
                f"  {expected}",
                "store: 0 of 1 rank connected, 0 keys, 0 bytes",
                "  1 client waiting for /ready, 7 s so far",
            ],
        )

    def test_quorum_failure_is_headline(self) -> None:
        server = self.create_server()
        server.clock.advance(600)
        self.assertEqual(self.status(self.http(server)), 0)
        first = (
            "The run at 127.0.0.1:29500 has failed: quorum not met: 0 of 2 ranks joined within the hard cap (600 s)."
        )
        self.assertEqual(self.output[0], first)

    def test_error_shared_by_many_ranks_is_printed_once(self) -> None:
        server = self.failed(100)
        self.assertGreater(len(json.dumps(run_summary(server.controller.run))), 48 * 1024)
        self.assertEqual(self.status(self.http(server)), 0)
        self.assertEqual(len([line for line in self.output if "ValueError" in line]), 1)
        self.assertIn("ranks 0-7: same error\nmore ranks failed;", "\n".join(self.output))

    def test_open_window_skips_store_request(self) -> None:
        site = Pages({b"/state.json": self.create_server().controller.state_json()})
        self.assertEqual(self.status(StubTreq(site)), 0)
        self.assertEqual(site.requests, [b"/run.json", b"/state.json"])

    def test_rounds_and_spares_are_shown(self) -> None:
        rounds = RoundSettings(max_restarts=2, spare_ranks=1)
        server = self.create_server(settings=replace(window(target_ranks=1), rounds=rounds))
        connection, spare = server.dial(), server.dial("10.0.0.2")
        connection.join()
        spare.join(host="spare")
        server.turn()
        connection.messages()
        connection.send(connection.talk.encode_extension(CanRestart()))
        server.clock.advance(70)
        self.assertEqual(self.status(self.http(server)), 0)
        self.assertIn("'spare' is a spare with 1 rank, available for replacement or scale-up", self.output[-1])
        self.assertIn("  joined    1 rank on 1 host; quorum 1 (met), target 1", self.output)
        connection.send(connection.talk.encode_exit(0, 1))
        server.turn()
        self.output.clear()
        self.assertEqual(self.status(self.http(server)), 0)
        self.assertIn("round 1; 1 restart after a failure, 1 left", self.output)
        self.assertIn("round 0 ended after 1 min 10 s: rank 0 of host 'gpu-a' exited with code 1", self.output)

    def test_older_controller_shows_only_state(self) -> None:
        site = Pages({b"/state.json": self.failed().controller.state_json()})
        self.assertEqual(self.status(StubTreq(site)), 0)
        self.assertEqual(site.requests, [b"/run.json", b"/state.json"])
        self.assertTrue(self.output[-1].startswith("gpu-a"), self.output)

    def test_malformed_run_json(self) -> None:
        expected = b'{"window":{},"members":[]}'
        self.assertEqual(self.status(StubTreq(Pages({b"/run.json": expected}))), 1)
        self.assertIn(NOT_A_CONTROLLER + "run.json's joined_ranks null: it must be an " + INTEGER, self.output[-1])

    def test_state_is_printed_if_later_request_fails(self) -> None:
        http = self.http(self.failed())
        answers = iter((http.request, HTTPClient(FailingAgent()).request))

        def request(*requests: Any, **options: Any) -> Any:
            return next(answers)(*requests, **options)

        http.request = request
        self.assertEqual(self.status(http), 0)
        self.assertTrue(self.output[0].startswith("The run at 127.0.0.1:29500 has failed"))

    def test_json_omits_failure_details(self) -> None:
        server = self.failed()
        self.assertEqual(self.status(self.http(server), as_json=True), 0)
        self.assertEqual(self.output, [server.controller.state_json().decode()])

    def test_unreachable_controller(self) -> None:
        self.assertEqual(self.status(HTTPClient(FailingAgent())), 1)
        self.assert_line(REFUSED)

    def test_non_controller_response(self) -> None:
        for code, body, text in (
            (200, b"<html>hello</html>", f"its state {NO_JSON}"),
            (200, b"", f"its state {NO_JSON}"),
            (200, {"members": []}, "its state's phase is missing: it must be a valid Unicode string"),
            (404, {"error": "not found"}, "GET /state.json returned status 404"),
            (500, b"oops", "GET /state.json returned status 500"),
            (302, b"", "GET /state.json returned status 302"),
        ):
            for as_json in (False, True):
                self.output.clear()
                self.assertEqual(self.status(self.canned(code, body), as_json=as_json), 1)
                self.assertEqual(self.output, [NOT_A_CONTROLLER + text])


class FollowTestCase(OperatorTestCase):
    def follow(self, http: Any, clock: Clock, conversation: operator.ClientOperation) -> Deferred[int]:
        self.followed = http
        client = ControllerClient(http, clock, *HERE)
        return Deferred.fromCoroutine(
            operator.call_and_report(client, conversation, self.output.append, self.output.append)
        )

    def watch(self, http: Any, clock: Clock, *, as_json: bool = False) -> Deferred[int]:
        return self.follow(http, clock, partial(watch, as_json=as_json))

    def after(self, clock: Clock, seconds: float) -> list[str]:
        """Advance the clock and return the newly printed lines."""
        self.output.clear()
        clock.advance(seconds)
        if isinstance(self.followed, StubTreq):
            # Deliver pending long-poll responses.
            self.followed.flush()
        return list(self.output)

    def ended(self, server: ClockedController, code: int = 0) -> None:
        """Join one host and exit its rank with ``code``."""
        connection = server.dial()
        connection.join()
        server.turn()
        connection.messages()
        connection.send(connection.talk.encode_exit(0, code))
        connection.hang_up()
        server.turn()


class WatchTests(FollowTestCase):
    def test_prints_changes_but_not_countdowns(self) -> None:
        server = self.create_server()
        watching = self.watch(self.http(server), server.clock)
        self.assertEqual(len(self.output), 5)
        self.assertEqual(self.after(server.clock, 2), [])
        server.dial().join()
        self.assertEqual(self.after(server.clock, 1), [])
        printed = self.after(server.clock, 1)
        self.assertEqual((printed[0], printed[-1].split()[0]), ("", "gpu-a"))
        self.assertEqual(self.after(server.clock, 2), [])
        self.assertNoResult(watching)
        watching.cancel()
        self.failureResultOf(watching, CancelledError)

    def test_expired_countdown_is_printed(self) -> None:
        server = self.create_server(settings=window(min_rank_start=2))
        watching = self.watch(self.http(server), server.clock)
        for _ in range(150):
            self.assertEqual(self.after(server.clock, 2), [])
        self.assertIn("  window    overdue: the world forms as soon as quorum is met", self.after(server.clock, 2))
        watching.cancel()
        self.failureResultOf(watching, CancelledError)

    def test_json_prints_one_line_per_change(self) -> None:
        server = self.create_server()
        watching = self.watch(self.http(server), server.clock, as_json=True)
        server.dial().join()
        server.clock.advance(2)
        self.assertEqual([json.loads(line)["joined_ranks"] for line in self.output], [0, 1])
        watching.cancel()
        self.failureResultOf(watching, CancelledError)

    def test_exits_when_run_finishes(self) -> None:
        server = self.create_server(settings=window(target_ranks=1))
        watching = self.watch(self.http(server), server.clock)
        self.ended(server)
        self.assertIn(
            "The run at 127.0.0.1:29500 is done: all ranks exited with status 0.", self.after(server.clock, 2)
        )
        self.assertEqual(self.successResultOf(watching), 0)

    def test_failed_run_exits_1_with_reason(self) -> None:
        server = self.create_server(settings=window(target_ranks=1))
        watching = self.watch(self.http(server), server.clock)
        self.ended(server, 3)
        expected = self.after(server.clock, 2)
        self.assertEqual(expected[:2], ["", f"{FAILED} rank 0 of host 'gpu-a' exited with code 3."])
        self.assertEqual(self.successResultOf(watching), 1)

    def test_failed_run_exits_1_with_json(self) -> None:
        server = self.create_server(settings=window(target_ranks=1))
        watching = self.watch(self.http(server), server.clock, as_json=True)
        self.ended(server, 3)
        self.assertEqual(json.loads(self.after(server.clock, 2)[0])["phase"], "failed")
        self.assertEqual(self.successResultOf(watching), 1)

    def test_follows_one_run_across_rearm(self) -> None:
        server = self.create_server(settings=window(target_ranks=1), after_run=AfterRun.REARM)
        for as_json, code, status, expected in (
            (False, 0, 0, ["The run at 127.0.0.1:29500 is done: all ranks exited with status 0."]),
            (False, 3, 1, [f"{FAILED} rank 0 of host 'gpu-a' exited with code 3."]),
            (True, 3, 1, []),
        ):
            watching = self.watch(self.http(server), server.clock, as_json=as_json)
            self.ended(server, code)
            self.assertEqual(server.state()["phase"], "waiting")
            self.assertEqual(self.after(server.clock, 2), expected)
            self.assertEqual(self.successResultOf(watching), status)

    def test_result_is_printed_after_controller_exits(self) -> None:
        server = self.create_server(settings=window(target_ranks=1))
        http = self.http(server)
        watching = self.watch(http, server.clock)
        http.request = HTTPClient(FailingAgent()).request
        self.ended(server, 3)
        self.assertEqual(self.after(server.clock, 2), [])
        self.assertEqual(self.after(server.clock, 2), [f"{FAILED} rank 0 of host 'gpu-a' exited with code 3."])
        self.assertEqual(self.successResultOf(watching), 1)

    def test_replaced_controller_is_detected(self) -> None:
        server, other = self.create_server(), self.create_server()
        http = self.http(server)
        watching = self.watch(http, server.clock)
        http.request = self.http(other).request
        # Let the long poll to the first controller expire.
        server.clock.pump([2] * 11)
        http.flush()
        self.assertEqual(
            self.after(server.clock, 2)[-1:],
            [
                "the controller at 127.0.0.1:29500 was replaced while its run was waiting; "
                "see the previous controller's log for the result"
            ],
        )
        self.assertEqual(self.successResultOf(watching), 1)

    def test_polls_state_without_run_ids(self) -> None:
        server = self.create_server(settings=window(target_ranks=1))
        site = Pages({b"/state.json": server.controller.state_json()})
        watching = self.watch(StubTreq(site), server.clock)
        self.ended(server)
        site.bodies[b"/state.json"] = server.controller.state_json()
        self.assertIn(
            "The run at 127.0.0.1:29500 is done: all ranks exited with status 0.", self.after(server.clock, 2)
        )
        self.assertEqual(self.successResultOf(watching), 0)

    def test_unreachable_controller(self) -> None:
        self.assertEqual(self.successResultOf(self.watch(HTTPClient(FailingAgent()), Clock())), 1)
        self.assert_line(REFUSED)

    def test_malformed_response_stops_watch(self) -> None:
        server = self.create_server()
        http = self.http(server)
        watching = self.watch(http, server.clock)
        http.request = self.canned(200, b"<html>").request
        self.assertEqual(self.after(server.clock, 2), [f"{NOT_A_CONTROLLER}its state {NO_JSON}"])
        self.assertEqual(self.successResultOf(watching), 1)

    def test_exits_after_three_consecutive_failures(self) -> None:
        # Without run IDs there is no long poll.
        site = Pages({b"/state.json": self.create_server().controller.state_json()})
        http, clock = StubTreq(site), Clock()
        here: Callable[..., Any] = http.request
        watching = self.watch(http, clock)
        gone: Callable[..., Any] = HTTPClient(FailingAgent()).request
        for request in (gone, gone, here, gone, gone):
            http.request = request
            self.assertEqual(self.after(clock, 2), [])
        self.assertNoResult(watching)
        (line,) = self.after(clock, 2)
        self.assertIn(f"waiting: {REFUSED}", line)
        self.assertEqual(self.successResultOf(watching), 1)


class WaitTests(FollowTestCase):
    def test_prints_only_result(self) -> None:
        server = self.create_server(settings=window(target_ranks=1), after_run=AfterRun.REARM)
        for code, status, expected in (
            (0, 0, "The run at 127.0.0.1:29500 is done: all ranks exited with status 0."),
            (3, 1, f"{FAILED} rank 0 of host 'gpu-a' exited with code 3."),
        ):
            waiting = self.follow(self.http(server), server.clock, wait_for_end)
            for _ in range(30):
                self.assertEqual(self.after(server.clock, 2), [])
            self.ended(server, code)
            self.assertEqual(self.after(server.clock, 0), [expected])
            self.assertEqual(self.successResultOf(waiting), status)

    def test_finished_run_returns_immediately(self) -> None:
        server = self.create_server(settings=window(target_ranks=1))
        self.ended(server)
        self.assertEqual(self.successResultOf(self.follow(self.http(server), server.clock, wait_for_end)), 0)

    def test_requires_run_ids(self) -> None:
        waiting = self.follow(StubTreq(Pages({})), Clock(), wait_for_end)
        self.assert_line("status --watch")
        self.assertEqual(self.successResultOf(waiting), 1)
