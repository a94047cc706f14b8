"""Formatting shared by the dashboard, CLI and log."""

from __future__ import annotations

import unittest

from flodl_tw.core import formatting
from flodl_tw.core.membership.window_policy import Phase


class ListTests(unittest.TestCase):
    def test_consecutive_numbers_collapse_into_ranges(self) -> None:
        for numbers, text in (
            ([], ""),
            ([3], "3"),
            ([0, 1], "0-1"),
            (range(4, 8), "4-7"),
            ([0, 1, 2, 7, 9, 10], "0-2, 7, 9-10"),
            ([2, 1, 0], "2, 1, 0"),
            ([5, 5], "5, 5"),
            (range(0, 16, 2), "0, 2, 4, 6, 8, 10, 12, 14"),
            ([*range(0, 16, 2), 15], "0, 2, 4, 6, 8, 10, 12, 14-15"),
            ([*range(0, 16, 2), 15, 17, 18], "0, 2, 4, 6, 8, 10, 12, 14-15 and 2 more"),
        ):
            self.assertEqual(formatting.format_ranges(numbers), text)

    def test_ranks_are_pluralized(self) -> None:
        for ranks, text in (([3], "rank 3"), (range(3, 7), "ranks 3-6"), ([1, 5], "ranks 1, 5")):
            self.assertEqual(formatting.format_ranks(ranks), text)

    def test_pids_are_sorted_and_limited(self) -> None:
        self.assertEqual(formatting.format_pids([7]), "PID 7")
        self.assertEqual(formatting.format_pids([10, 9]), "PIDs 9, 10")
        self.assertRegex(formatting.format_pids(range(formatting.MAX_LISTED_PIDS + 2)), " and 2 more$")

    def test_counts(self) -> None:
        self.assertEqual(
            [formatting.format_count(count, "host") for count in (0, 1, 2)], ["0 hosts", "1 host", "2 hosts"]
        )
        self.assertEqual(
            [formatting.format_fraction(1, total, "rank") for total in (1, 8)], ["1 of 1 rank", "1 of 8 ranks"]
        )
        self.assertEqual(formatting.collapse_repeats(["H100", "A100", "A100"]), ["H100", "2 x A100"])

    def test_long_durations_have_days(self) -> None:
        for hours, text in ((47, "47 h 27 min"), (48, "2 days 0 h"), (1301, "54 days 5 h")):
            self.assertEqual(formatting.format_duration(hours * 3600 + 27 * 60), text)

    def test_durations(self) -> None:
        for secs, text in ((0, "0 s"), (59, "59 s"), (60, "1 min 0 s"), (3599, "59 min 59 s"), (3600, "1 h 0 min")):
            self.assertEqual(formatting.format_duration(secs), text)


class SentenceTests(unittest.TestCase):
    def test_every_phase_has_a_description(self) -> None:
        self.assertEqual(list(formatting.PHASE_DESCRIPTIONS), [phase.value for phase in Phase])

    def test_timeout_has_the_format_of_its_countdown(self) -> None:
        self.assertEqual([formatting.format_timeout(secs) for secs in (0.5, 30, 593)], ["0.5 s", "30 s", "9 min 53 s"])

    def test_goal_and_hard_cap_descriptions(self) -> None:
        self.assertEqual(formatting.format_goal(4, None), "quorum 4")
        self.assertEqual(formatting.format_goal(4, 8, " (met)"), "quorum 4 (met), target 8")
        self.assertRegex(formatting.describe_hard_cap("1 min"), "fails.*1 min")

    def test_timeout_omits_a_zero_unit(self) -> None:
        for secs, text in ((0, "0 s"), (300, "5 min"), (330, "5 min 30 s"), (3600, "1 h")):
            self.assertEqual(formatting.format_timeout(secs), text)

    def test_rounds_and_spares_are_described_only_if_present(self) -> None:
        self.assertEqual(formatting.describe_rounds(0, 0, 2, [], []), [])
        budget, ended, spare = formatting.describe_rounds(2, 1, None, [(0, ["rank 1 died"], 70)], [("'c'", 8)])
        self.assertRegex(budget, "round 2.*1 restart.*no limit")
        self.assertRegex(ended, "round 0.*1 min 10 s.*rank 1 died")
        self.assertRegex(spare, "'c'.*spare.*8 ranks")
        self.assertIn("3 left", formatting.describe_rounds(1, 1, 3, [(0, [""], 0)], [])[0])
