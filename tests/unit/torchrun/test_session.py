"""Tests for the torchrun backend's protocol state machine."""

from __future__ import annotations

import unittest

from flodl_tw.core.wire.assignment import Group
from flodl_tw.core.wire.extensions import NewRound, Ready
from flodl_tw.core.wire.messages import RankExited
from flodl_tw.core.wire.rank_errors import RankError
from flodl_tw.torchrun.session import SessionEnd, SessionEndCause, TorchrunAssignment, TorchrunSession
from tests.unit.torchrun.controllers import HEARTBEAT, HELLO, OFFER, Frames

ASSIGNMENT = TorchrunAssignment((0, 1), 4, Group(0, 2, "job-7", store=True, rounds=True, round=0))


class SessionTests(unittest.TestCase):
    def setUp(self) -> None:
        self.start_session()

    def start_session(self, token: bytes | None = None) -> None:
        self.controller = Frames(token)
        self.session = TorchrunSession(HELLO, OFFER, token)
        self.assertEqual(self.controller.decode(self.session.encode_hello()), [HELLO])

    def exchange(self, *frames: bytes) -> list[object]:
        """Feed the frames byte by byte and return the host's replies."""
        output: list[object] = []
        for byte in b"".join(frames):
            output += self.controller.decode(self.session.feed(bytes([byte])))
        return output

    def join_world(self) -> None:
        self.exchange(self.controller.accept(0, 1), self.controller.form())
        self.assertEqual(self.session.assignment, ASSIGNMENT)

    def test_offer_is_sent_after_accept(self) -> None:
        for token in (None, bytes(range(16, 32))):
            self.start_session(token)
            self.assertEqual(self.exchange(self.controller.accept(0, 1)), [OFFER])
            self.assertIsNone(self.session.assignment)
            self.assertEqual(self.exchange(self.controller.form()), [])
            self.assertEqual(self.session.assignment, ASSIGNMENT)

    def test_local_failure_requests_new_round(self) -> None:
        self.join_world()
        exits = {1: (1, RankError("ValueError", "no labels")), 0: (-9, None)}
        (request,) = self.controller.decode(self.session.encode_restart(exits))
        self.assertEqual((type(request), request.round), (NewRound, 0))
        self.assertRegex(request.reason, "rank 1 .*code 1 .*ValueError: no labels.*rank 0 .*SIGKILL")
        self.assertIsNone(self.session.assignment)
        # The controller echoes the restart that this host requested.
        self.exchange(self.controller.end_round(0))
        self.assertFalse(self.session.round_ended)
        self.exchange(self.controller.form(ranks=(2, 3), round=1))
        self.assertEqual(
            self.session.assignment,
            TorchrunAssignment((2, 3), 4, Group(0, 2, "job-7", store=True, rounds=True, round=1)),
        )

    def test_restart_after_round_end_sends_ready(self) -> None:
        self.join_world()
        self.exchange(self.controller.end_round(0))
        self.assertTrue(self.session.round_ended)
        self.assertEqual(self.controller.decode(self.session.encode_restart({})), [Ready(0)])
        self.exchange(self.controller.form(round=1))
        self.assertFalse(self.session.round_ended)

    def test_stale_round_end_is_ignored(self) -> None:
        self.join_world()
        self.session.encode_restart({})
        self.exchange(self.controller.form(round=1), self.controller.end_round(0))
        self.assertFalse(self.session.round_ended)

    def test_success_reports_accepted_ranks(self) -> None:
        self.exchange(self.controller.accept(4, 5), self.controller.form())
        self.assertEqual(self.controller.decode(self.session.encode_success()), [RankExited(4, 0), RankExited(5, 0)])

    def test_failure_reports_errors_and_exits(self) -> None:
        self.exchange(self.controller.accept(4, 5), self.controller.form())
        error = RankError("ValueError", "no labels")
        output = self.controller.decode(self.session.encode_failures({1: (1, error), 0: (-9, None)}))
        self.assertEqual(output, [(5, error), RankExited(5, 1), RankExited(4, -9)])

    def test_heartbeats_start_after_accept(self) -> None:
        self.assertEqual(self.session.encode_heartbeat(), b"")
        self.exchange(self.controller.accept(0, 1))
        self.assertEqual(self.controller.decode(self.session.encode_heartbeat()), [HEARTBEAT])

    def test_first_end_reason_is_kept_and_output_stops(self) -> None:
        self.join_world()
        self.exchange(self.controller.abort("nnodes-mismatch: 2 here, 3 there"))
        self.session.connection_lost("closed")
        self.assertEqual(self.session.end, SessionEnd(SessionEndCause.ABORTED, "nnodes-mismatch: 2 here, 3 there"))
        for output in (self.session.encode_success(), self.session.encode_restart({}), self.session.encode_heartbeat()):
            self.assertEqual(output, b"")

    def test_refusal_sets_retry_flag(self) -> None:
        for reason, retry in (("duplicate-host: taken", True), ("vendor-mismatch: AMD", False), ("new: x", True)):
            self.start_session()
            self.exchange(self.controller.reject(reason))
            self.assertEqual(self.session.end, SessionEnd(SessionEndCause.REFUSED, reason, retry))

    def test_http_server_is_identified(self) -> None:
        self.session.feed(b"HTTP/1.1 400 Bad Request\r\n\r\n")
        assert self.session.end is not None
        self.assertEqual(self.session.end.cause, SessionEndCause.FOREIGN)
        self.assertIn("HTTP", self.session.end.text)

    def test_invalid_assignment_ends_session(self) -> None:
        for fields, text in (
            ({"store": False}, "without --store off"),
            ({"ranks": (0, 1, 2)}, "2 integers"),
            ({"group_rank": 2}, "from 0 to 1"),
            ({"environ": {"A=B": ""}}, "'A=B'"),
        ):
            self.start_session()
            self.exchange(self.controller.accept(0, 1), self.controller.form(**fields))
            assert self.session.end is not None, fields
            self.assertIn(text, self.session.end.text)
            self.assertIsNone(self.session.assignment)

    def test_assignment_includes_run_environment(self) -> None:
        self.exchange(
            self.controller.accept(0, 1), self.controller.form(environ={"SEED": "7"}, rank0_address="10.0.0.1")
        )
        assert self.session.assignment is not None
        self.assertEqual(self.session.assignment.group.environ, {"SEED": "7"})
        self.assertEqual(self.session.assignment.group.rank0_address, "10.0.0.1")

    def test_second_world_in_round_is_protocol_error(self) -> None:
        self.join_world()
        self.exchange(self.controller.form())
        assert self.session.end is not None
        self.assertEqual((self.session.end.cause, self.session.end.retry), (SessionEndCause.FOREIGN, False))
        self.assertIn("WorldFormed", self.session.end.text)
