"""Join window decisions, settings, phases and countdowns."""

from __future__ import annotations

import json
import unittest
from typing import Any

from flodl_tw.core.errors import SettingError
from flodl_tw.core.json_fields import Fields, ShapeError
from flodl_tw.core.membership.window_policy import (
    DEFAULT_CAP,
    DecisionInputs,
    Failed,
    Formed,
    Phase,
    StartMode,
    WindowDecision,
    WindowSettings,
    WindowStatus,
    countdown,
    decide_window,
    describe_formation,
    open_phase,
)

AUTO, MANUAL, HYBRID = StartMode
ARMED = Formed("operator start")
TARGET = Formed("target reached")
EXPIRED = Formed("window closed with quorum")
WINDOW, CAP = 300.0, 600.0
BEFORE = 1e-6


def window(**fields: Any) -> WindowSettings:
    return WindowSettings(**{"min_rank_start": 4, **fields})


def short(joined: int) -> Failed:
    return Failed(f"quorum not met: {joined} of 4 ranks joined within the maximum join timeout (10 min)")


# name, settings, joined ranks, elapsed, armed, decision
DECISIONS: tuple[tuple[str, dict[str, Any], int, float, bool, WindowDecision], ...] = (
    ("auto: empty", {}, 0, 0.0, False, None),
    ("auto: quorum at once", {}, 4, 0.0, False, None),
    ("auto: quorum just before the window ends", {}, 4, WINDOW - BEFORE, False, None),
    ("auto: quorum as the window ends", {}, 4, WINDOW, False, EXPIRED),
    ("auto: one over quorum as the window ends", {}, 5, WINDOW, False, EXPIRED),
    ("auto: one short as the window ends", {}, 3, WINDOW, False, None),
    ("auto: one short just before the cap", {}, 3, CAP - BEFORE, False, None),
    ("auto: quorum just before the cap", {}, 4, CAP - BEFORE, False, EXPIRED),
    ("auto: one short at the cap", {}, 3, CAP, False, short(3)),
    ("auto: one short after the cap", {}, 3, CAP + 99, False, short(3)),
    ("auto: empty at the cap", {}, 0, CAP, False, short(0)),
    ("auto: quorum at the cap", {}, 4, CAP, False, EXPIRED),
    ("auto: armed has no effect", {}, 4, 0.0, True, None),
    ("auto: armed has no effect at the end", {}, 4, WINDOW, True, EXPIRED),
    ("manual: armed without quorum", {"start_mode": MANUAL}, 3, 0.0, True, None),
    ("manual: armed with quorum", {"start_mode": MANUAL}, 4, 0.0, True, ARMED),
    ("manual: armed with quorum after the window", {"start_mode": MANUAL}, 4, WINDOW, True, ARMED),
    ("manual: armed with quorum at the cap", {"start_mode": MANUAL}, 4, CAP, True, ARMED),
    ("manual: quorum as the window ends", {"start_mode": MANUAL}, 4, WINDOW, False, None),
    ("manual: quorum just before the cap", {"start_mode": MANUAL}, 9, CAP - BEFORE, False, None),
    ("manual: one short at the cap", {"start_mode": MANUAL}, 3, CAP, False, short(3)),
    ("manual: armed, one short at the cap", {"start_mode": MANUAL}, 3, CAP, True, short(3)),
    ("manual: a target has no effect", {"start_mode": MANUAL, "target_ranks": 4}, 9, 0.0, False, None),
    ("hybrid: armed without quorum", {"start_mode": HYBRID}, 3, 0.0, True, None),
    ("hybrid: armed with quorum", {"start_mode": HYBRID}, 4, 0.0, True, ARMED),
    ("hybrid: quorum, not armed", {"start_mode": HYBRID}, 4, WINDOW - BEFORE, False, None),
    ("hybrid: quorum as the window ends", {"start_mode": HYBRID}, 4, WINDOW, False, EXPIRED),
    ("hybrid: armed as the window ends", {"start_mode": HYBRID}, 4, WINDOW, True, ARMED),
    ("hybrid: armed, one short at the cap", {"start_mode": HYBRID}, 3, CAP, True, short(3)),
    ("hybrid: the operator comes before the target", {"start_mode": HYBRID, "target_ranks": 4}, 4, 0.0, True, ARMED),
    ("hybrid: target", {"start_mode": HYBRID, "target_ranks": 6}, 6, 0.0, False, TARGET),
    ("auto: one short of the target", {"target_ranks": 6}, 5, 0.0, False, None),
    ("auto: target", {"target_ranks": 6}, 6, 0.0, False, TARGET),
    ("auto: target overshot", {"target_ranks": 6}, 9, 0.0, False, TARGET),
    ("auto: target as the window ends", {"target_ranks": 6}, 6, WINDOW, False, TARGET),
    ("auto: target at the cap", {"target_ranks": 6}, 6, CAP, False, TARGET),
    ("auto: target missed, quorum as the window ends", {"target_ranks": 6}, 5, WINDOW, False, EXPIRED),
    ("the window is the cap: just before", {"window_secs": 600.0}, 4, CAP - BEFORE, False, None),
    ("the window is the cap: quorum", {"window_secs": 600.0}, 4, CAP, False, EXPIRED),
    ("the window is the cap: one short", {"window_secs": 600.0}, 3, CAP, False, short(3)),
)

# name, limit, refusals so far, whether it fails the window
REJECTS = (
    ("none", 1024, 0, False),
    ("at the limit", 1024, 1024, False),
    ("over the limit", 1024, 1025, True),
    ("one with a limit of one", 1, 1, False),
    ("two with a limit of one", 1, 2, True),
    ("any number without a limit", 0, 10**9, False),
)


class TestDecision(unittest.TestCase):
    def test_decisions_at_boundaries(self) -> None:
        for name, fields, joined, elapsed, armed, expected in DECISIONS:
            with self.subTest(name):
                self.assertEqual(decide_window(window(**fields), WindowStatus(joined, elapsed, armed)), expected)

    def test_too_many_refusals_fail_the_window(self) -> None:
        for name, limit, refused, fails in REJECTS:
            with self.subTest(name):
                decision = decide_window(window(max_rejects=limit), WindowStatus(2, 0.0, refused=refused))
                self.assertEqual(isinstance(decision, Failed), fails)
                if isinstance(decision, Failed):
                    for part in (
                        f"too many refused hosts: {refused}",
                        f"the limit is {limit}",
                        "--max-rejects",
                        "2 ranks",
                    ):
                        self.assertIn(part, decision.why)

    def test_refusal_limit_takes_precedence(self) -> None:
        settings = window(max_rejects=1, start_mode=HYBRID, target_ranks=4)
        self.assertIsInstance(decide_window(settings, WindowStatus(4, CAP, armed=True, refused=2)), Failed)

    def test_unstarted_manual_window_fails_at_the_cap(self) -> None:
        decision = decide_window(window(start_mode=MANUAL), WindowStatus(5, CAP))
        assert isinstance(decision, Failed)
        for part in ("not started", "5 ranks", "(10 min)", "--max-join-timeout"):
            self.assertIn(part, decision.why)

    def test_hint_does_not_suggest_fdl_start_without_a_port(self) -> None:
        # fdl has a different default port.
        decision = decide_window(window(start_mode=MANUAL), WindowStatus(5, CAP))
        assert isinstance(decision, Failed)
        self.assertNotIn("fdl start", decision.why)

    def test_scaled_cap_is_shown_only_if_different(self) -> None:
        for cap_secs, formatted in (
            (600, "(10 min)"),
            (600.0, "(10 min)"),
            (60, "(10 min, scaled to 1 min)"),
            (1500, "25 min)"),
        ):
            for mode, joined in ((AUTO, 3), (MANUAL, 4)):
                with self.subTest(cap_secs=cap_secs, mode=mode):
                    decision = decide_window(
                        window(cap_secs=cap_secs, window_secs=1, start_mode=mode), WindowStatus(joined, 9999.0)
                    )
                    assert isinstance(decision, Failed)
                    self.assertIn(formatted, decision.why)
                    self.assertEqual("scaled" in decision.why, cap_secs != 600)

    def test_quorum_failure_includes_counts_and_cap(self) -> None:
        decision = decide_window(window(min_rank_start=16, cap_secs=60), WindowStatus(11, CAP))
        self.assertIsInstance(decision, Failed)
        self.assertRegex(decision.why, "11 of 16 ranks.*10 min.* 1 min")


# name, settings, fragments of the error or None if valid
SETTINGS: tuple[tuple[str, dict[str, Any], tuple[str, ...] | None], ...] = (
    ("the defaults", {}, None),
    ("a quorum of 1", {"min_rank_start": 1}, None),
    ("a target at the quorum", {"min_rank_start": 4, "target_ranks": 4}, None),
    (
        "a target below the quorum",
        {"min_rank_start": 4, "target_ranks": 3},
        ("--target-ranks 3:", "--min-rank-start, 4", "raise it, or lower --min-rank-start"),
    ),
    ("a target of 0", {"target_ranks": 0}, ("--target-ranks 0:", "--min-rank-start, 1", "raise it")),
    (
        "a target with a manual start",
        {"target_ranks": 8, "start_mode": MANUAL},
        ("--target-ranks 8:", "--start manual", "--start hybrid"),
    ),
    ("a target with a hybrid start", {"target_ranks": 8, "start_mode": HYBRID}, None),
    ("a manual start", {"start_mode": MANUAL}, None),
    ("a cap at the window", {"join_timeout": 300, "max_join_timeout": 300}, None),
    (
        "a cap below the window",
        {"join_timeout": 300, "max_join_timeout": 299},
        ("--max-join-timeout 299:", "--join-timeout, 300 s", "raise it, or lower --join-timeout"),
    ),
)


class TestSettings(unittest.TestCase):
    def test_conflict_error_has_option_value_limit_and_hint(self) -> None:
        for name, fields, parts in SETTINGS:
            with self.subTest(name):
                settings = WindowSettings(**fields)
                if parts is None:
                    settings.check("--{}".format)
                    continue
                with self.assertRaises(SettingError) as caught:
                    settings.check("--{}".format)
                self.assertTrue(str(caught.exception).startswith(parts[0]), caught.exception)
                for part in parts:
                    self.assertIn(part, str(caught.exception))

    def test_defaults(self) -> None:
        defaults = WindowSettings()
        self.assertEqual((defaults.min_rank_start, defaults.target_ranks, defaults.start_mode), (1, None, AUTO))
        self.assertEqual((defaults.join_timeout, defaults.max_join_timeout, defaults.max_rejects), (300, 600, 1024))
        self.assertEqual((defaults.window_secs, defaults.cap_secs, DEFAULT_CAP), (300, 600, 600))

    def test_enum_values_match_state_json(self) -> None:
        self.assertEqual([mode.value for mode in StartMode], ["auto", "manual", "hybrid"])
        self.assertEqual(
            [phase.value for phase in Phase], ["waiting", "staging", "forming", "training", "done", "failed"]
        )


# mode, joined ranks, elapsed, phase
PHASES = (
    (AUTO, 0, 0.0, Phase.WAITING),
    (AUTO, 3, 0.0, Phase.WAITING),
    (AUTO, 4, 0.0, Phase.WAITING),
    (AUTO, 4, WINDOW, Phase.WAITING),
    (MANUAL, 3, 0.0, Phase.WAITING),
    (MANUAL, 4, 0.0, Phase.STAGING),
    (MANUAL, 5, WINDOW, Phase.STAGING),
    (MANUAL, 4, CAP - BEFORE, Phase.STAGING),
    (MANUAL, 4, CAP, Phase.WAITING),
    (HYBRID, 3, 0.0, Phase.WAITING),
    (HYBRID, 4, 0.0, Phase.STAGING),
    (HYBRID, 4, CAP - BEFORE, Phase.STAGING),
    (HYBRID, 4, CAP, Phase.WAITING),
)
COUNTDOWNS = (
    (300, 0.0, 300),
    (300, 0.001, 299),
    (300, 1.0, 299),
    (300, 299.0, 1),
    (300, 299.001, 0),
    (300, 300.0, 0),
    (300, 300.001, None),
    (300, 9999.0, None),
    (2.5, 0.0, 2),
)


# mode, quorum, target, the log's line
FORMING = (
    (AUTO, 1, None, "5 min after startup, once it has at least 1 rank; use flodl-tw controller --target-ranks N"),
    (AUTO, 4, 4, "4 ranks"),
    (AUTO, 1, 1, "1 rank"),
    (HYBRID, 4, 4, "4 ranks, or at the operator's start with at least 4 ranks"),
    (
        AUTO,
        1,
        16,
        "16 ranks, or 5 min after startup, once it has at least 1 rank; use flodl-tw controller --min-rank-start 16",
    ),
    (MANUAL, 2, None, "at the operator's start with at least 2 ranks"),
    (
        HYBRID,
        2,
        None,
        "at the operator's start with at least 2 ranks, or 5 min after startup, once it has at least 2 ranks",
    ),
    (
        HYBRID,
        1,
        2,
        "2 ranks, or at the operator's start with at least 1 rank, or 5 min after startup, once it has at least 1 rank",
    ),
)


class TestDecisionInputs(unittest.TestCase):
    def test_json_round_trip(self) -> None:
        for mode in StartMode:
            decision = DecisionInputs(window(start_mode=mode, target_ranks=None), WindowStatus(3, 1 / 3, True, 2))
            self.assertEqual(DecisionInputs.from_fields(Fields(json.loads(json.dumps(decision.as_json())))), decision)

    def test_unknown_start_mode_is_rejected(self) -> None:
        actual = {**DecisionInputs(window(), WindowStatus(0, 0)).as_json(), "start_mode": "later"}
        with self.assertRaises(ShapeError) as caught:
            DecisionInputs.from_fields(Fields(actual))
        self.assertRegex(str(caught.exception), "^start_mode 'later'.*auto.*manual.*hybrid")


class TestOpenWindow(unittest.TestCase):
    def test_formation_conditions_are_described(self) -> None:
        for mode, quorum, target, line in FORMING:
            with self.subTest(mode=mode, quorum=quorum, target=target):
                settings = WindowSettings(min_rank_start=quorum, target_ranks=target, start_mode=mode)
                self.assertRegex(describe_formation(settings), f"^[^,]* {line}[^,;]*$")

    def test_phase_is_staging_when_a_start_is_possible(self) -> None:
        for mode, joined, elapsed, phase in PHASES:
            with self.subTest(mode=mode, joined=joined, elapsed=elapsed):
                self.assertEqual(open_phase(window(start_mode=mode), WindowStatus(joined, elapsed)), phase)

    def test_seconds_are_rounded_down_and_null_once_they_are_past(self) -> None:
        for limit, elapsed, left in COUNTDOWNS:
            with self.subTest(limit=limit, elapsed=elapsed):
                self.assertEqual(countdown(limit, elapsed), left)
