"""Explanations of what the join window is waiting for."""

from __future__ import annotations

import unittest

from flodl_tw.core.membership.window_policy import StartMode, WindowSettings, WindowStatus
from flodl_tw.core.run.round import Hold, explain_holds
from flodl_tw.core.status.wait_reason import Obstacles, WaitReason, explain_wait

AUTO = WindowSettings(min_rank_start=4)
MANUAL = WindowSettings(min_rank_start=4, start_mode=StartMode.MANUAL)
HYBRID = WindowSettings(min_rank_start=4, target_ranks=8, start_mode=StartMode.HYBRID)


def explain(obstacles: Obstacles) -> WaitReason:
    return explain_wait(AUTO, WindowStatus(2, 100), obstacles)


class WaitReasonTests(unittest.TestCase):
    def test_layout(self) -> None:
        reason = explain(Obstacles(refused={"no-devices": ["'a'"]}))
        self.assertEqual(
            str(reason), "2 ranks short of quorum 4: add more hosts, 8 min 20 s left; host 'a' refused: no-devices"
        )

    def test_ranks_that_the_rank_multiple_leaves_out_are_explained(self) -> None:
        reason = explain_wait(AUTO, WindowStatus(0, 100), Obstacles(joined_ranks=6, rank_multiple=8))
        self.assertRegex(str(reason), "^with 6 ranks, .*--rank-multiple 8: add more hosts, 8 min 20 s left$")

    def test_reason_has_the_countdown_rank_counts_and_next_step(self) -> None:
        for settings, status, secs, pattern in (
            (AUTO, WindowStatus(0, 100.5), 499, "4 ranks.*flodl-tw join"),
            (AUTO, WindowStatus(2, 100), 500, "2 ranks short.*quorum 4"),
            (AUTO, WindowStatus(3, 601), 0, "1 rank short.* 0 s"),
            (MANUAL, WindowStatus(2, 100, armed=True), 500, "2 ranks short"),
            (AUTO, WindowStatus(4, 86), 214, "4 ranks.* 3 min 34 s$"),
            (WindowSettings(4, target_ranks=5), WindowStatus(4, 0), 300, "4 ranks.* 1 more rank$"),
            (MANUAL, WindowStatus(6, 400), 200, "6 ranks.*flodl-tw start"),
            (HYBRID, WindowStatus(6, 0), 300, "6 ranks.* 2 more ranks.*flodl-tw start"),
        ):
            reason = explain_wait(settings, status, Obstacles())
            self.assertEqual(reason.secs, secs, reason)
            self.assertRegex(str(reason), pattern)

    def test_idle_time_is_shown_only_if_no_host_was_refused(self) -> None:
        self.assertIn("3 min", explain(Obstacles(idle_mins=3)).after)
        self.assertNotIn("3 min", explain(Obstacles(refused={"no-devices": ["'a'"]}, idle_mins=3)).after)

    def test_stopping_hosts_replace_the_countdown(self) -> None:
        for names, listed in ((["'a'"], "host 'a'"), (["'a'", "'b'"], "hosts 'a' and 'b'")):
            reason = explain_wait(AUTO, WindowStatus(9, 1), Obstacles(stopping=names))
            self.assertIsNone(reason.secs)
            self.assertIn(listed, str(reason))

    def test_refused_hosts_are_grouped_by_code_and_truncated(self) -> None:
        refused = {"nccl-mismatch": list("abc"), "no-devices": list("012345678")}
        _, few, many = explain(Obstacles(refused=refused)).after.split("; ")
        self.assertRegex(few, "a, b and c .*nccl-mismatch")
        self.assertRegex(many, "0, 1, 2, 3 and 5 more .*no-devices")

    def test_holds_are_listed_in_a_fixed_order(self) -> None:
        self.assertIsNone(explain_holds(()))
        self.assertRegex(explain_holds([Hold.RECORD, Hold.COORDINATOR]), "coordinator .* and the run record")

    def test_authentication_failures_are_counted(self) -> None:
        reason = explain(Obstacles(auth_failures={"no token": 6, "a wrong token": 1}))
        self.assertRegex(reason.after, "6 .*no token, 1 .*a wrong token.*--token-file")
