"""Tracking and formatting of rank exits."""

from __future__ import annotations

import unittest

from flodl_tw.core.diagnosis.exits import ExitTracker
from flodl_tw.core.errors import ViolationError
from flodl_tw.core.formatting import format_exit_code
from flodl_tw.core.frames import StackFrame
from flodl_tw.core.membership.constraints import Offer
from flodl_tw.core.membership.ledger import Ledger
from flodl_tw.core.wire.messages import Hello
from flodl_tw.core.wire.rank_errors import RankError

BOOM = RankError("ValueError", "boom", StackFrame.parse("a.py:1 in f"))


class TestExits(unittest.TestCase):
    """Two hosts of two ranks each; the second was accepted with ranks 3 and 4, and has 2 and 3 in the world."""

    def setUp(self) -> None:
        ledger = Ledger()
        for host, devices in (("a", b"\0\1"), ("gone", b"\0"), ("b", b"\0\1")):
            ledger.admit(Offer(Hello(host, devices, (), "", bytes(32)), 4, "10.0.0.1"), 0.0)
        departed = ledger.member("gone")
        assert departed is not None
        ledger.remove(departed)
        assignments = dict(ledger.roster())
        self.first, self.second = assignments
        self.exits = ExitTracker(assignments)

    def test_exit_text_includes_the_reported_exception(self) -> None:
        self.exits.record_error(self.second, 3, BOOM)
        self.assertEqual(self.exits.record_exit(self.second, 3, 1), 2)
        self.assertEqual(self.exits.errors, {2: BOOM})
        self.assertEqual(self.exits.format_exit(2, 1), "code 1 (ValueError: boom, at a.py:1 in f)")
        self.assertEqual(self.exits.format_exit(3, -9), "killed by SIGKILL")
        self.assertEqual(self.exits.exit_codes(self.second), [(2, 1)])

    def test_error_report_does_not_count_as_an_exit(self) -> None:
        self.exits.record_error(self.first, 0, BOOM)
        self.assertEqual(self.exits.running_ranks(self.first), [0, 1])
        self.assertEqual(self.exits.exit_codes(self.first), [])

    def test_host_is_running_until_its_last_rank_exits(self) -> None:
        self.exits.record_exit(self.first, 1, 0)
        self.assertEqual(self.exits.exit_codes(self.first), [(1, 0)])
        self.assertIn(self.first, self.exits.running_members)
        self.exits.record_exit(self.first, 0, 0)
        self.assertNotIn(self.first, self.exits.running_members)

    def test_unknown_or_exited_rank_is_a_violation(self) -> None:
        self.exits.record_exit(self.first, 0, 0)
        for rank, text in (
            (0, "for rank 0, which has already exited"),
            (2, "for rank 2, expected ranks 0-1"),
            (99, "for rank 99, expected ranks 0-1"),
        ):
            with self.subTest(rank=rank):
                with self.assertRaises(ViolationError) as caught:
                    self.exits.record_error(self.first, rank, BOOM)
                self.assertIn(f"a report {text}", str(caught.exception))
                with self.assertRaises(ViolationError) as caught:
                    self.exits.record_exit(self.first, rank, 1)
                self.assertIn(f"RankExited {text}", str(caught.exception))
        self.assertEqual(self.exits.errors, {})

    def test_negative_exit_codes_name_the_signal(self) -> None:
        for code, expected in (
            (0, "code 0"),
            (7, "code 7"),
            (-1, "signal SIGHUP"),
            (-11, "code -11 (killed by SIGSEGV)"),
            (-4000, "code -4000 (killed by signal 4000)"),
        ):
            with self.subTest(code):
                self.assertEqual(format_exit_code(code), expected)
