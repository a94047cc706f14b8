"""Decisions to restart, continue or fail a run."""

from __future__ import annotations

import unittest
from dataclasses import dataclass, replace
from typing import Any

from flodl_tw.core.diagnosis.failure import FailureKind, RunFailure
from flodl_tw.core.membership.constraints import Offer
from flodl_tw.core.membership.window_policy import WindowSettings
from flodl_tw.core.run.join_window import JoinWindow
from flodl_tw.core.run.restart_policy import RestartDecision, RestartPolicy, format_hosts
from flodl_tw.core.run.settings import RoundSettings, RunSettings
from flodl_tw.core.run.state import RestartCause, RunState
from flodl_tw.core.wire.messages import Hello
from flodl_tw.core.wire.negotiation import DEFAULT_OPTIONS

GROWS = RoundSettings(max_restarts=1, max_ranks=3)
FAILURE = RunFailure(FailureKind.RANK_EXIT, host="a", rank=0, exit_code=1)


@dataclass(frozen=True)
class Row:
    """The state of hosts ``a`` and ``b``, and the expected decision (None to continue)."""

    name: str
    expected: RestartDecision | RunFailure | None
    settings: RoundSettings = GROWS
    now: float = 100.0
    has_failure: bool = False
    restartable: str = "ab"
    finished: str = ""
    connected: str = "ab"
    has_spare: bool = False
    restart_request: str | None = None
    continues: bool = False


TABLE = (
    Row("nothing", None),
    Row("failure", RestartDecision(RestartCause.FAILURE, FAILURE), has_failure=True),
    Row("failure without a budget", FAILURE, RoundSettings(), has_failure=True),
    Row("failure with --on-loss continue", None, has_failure=True, continues=True),
    Row("failure while CanRestart may be in flight", None, has_failure=True, restartable="a", now=4.9),
    Row("failure without CanRestart", FAILURE.with_notes("cannot restart host 'b'"), has_failure=True, restartable="a"),
    Row(
        "failure, and b disconnected",
        RestartDecision(RestartCause.FAILURE, FAILURE),
        has_failure=True,
        restartable="a",
        connected="a",
    ),
    Row(
        "failure after b had finished", FAILURE.with_notes("host 'b' already finished"), has_failure=True, finished="b"
    ),
    Row("restart request", RestartDecision(RestartCause.OPERATOR, "new code"), restart_request="new code"),
    Row("restart request, and b finished simultaneously", None, restart_request="new code", finished="b"),
    Row(
        "failure and restart request",
        RestartDecision(RestartCause.FAILURE, FAILURE),
        has_failure=True,
        restart_request="new code",
    ),
    Row(
        "spare that fits",
        RestartDecision(RestartCause.GROWTH, "scaling up to include new hosts"),
        has_spare=True,
    ),
    Row("spare that joined too recently", None, has_spare=True, now=20.0),
    Row("spare beyond --max-ranks", None, RoundSettings(max_restarts=1, max_ranks=2, spare_ranks=1), has_spare=True),
    Row("spare after a rank finished", None, has_spare=True, finished="b"),
)


class TestRounds(unittest.TestCase):
    def decision(self, row: Row) -> RestartDecision | RunFailure | None:
        settings = RunSettings(rounds=row.settings)
        window = JoinWindow(settings, lambda: 0.0)
        rounds = RestartPolicy(
            RunState(bytes(16), restart_request=row.restart_request), window, continues_on_failure=row.continues
        )
        members = {name: window.admit(self.offer(name)) for name in "ab"}
        world = rounds.create_round(settings, bytes(16), "run", lambda: 0.0)
        world.assignments_sent_at = 0.0
        world.restartable = {members[name]: 30.0 for name in row.restartable}
        for name in row.finished:
            world.record_exit(members[name], members[name].accepted_from, 0)
        world.cause.restore(FAILURE if row.has_failure else None)
        if row.has_spare:
            window.close()
            window.admit(self.offer("c"))
        return rounds.evaluate(world, {members[name] for name in row.connected}, row.now)

    def offer(self, name: str) -> Offer:
        return Offer(Hello(name, b"\0", (), "cpu", bytes(32)), 4, "10.0.0.1")

    def test_decision_table(self) -> None:
        for row in TABLE:
            with self.subTest(row.name):
                decision: Any = self.decision(row)
                if isinstance(row.expected, RunFailure):
                    self.assertIsInstance(decision, RunFailure)
                    self.assertEqual(decision, FAILURE.with_notes(*decision.notes))
                    self.assertIn("".join(row.expected.notes), "".join(decision.notes))
                else:
                    self.assertEqual(decision, row.expected)

    def test_on_loss_continue_blocks_restarts(self) -> None:
        settings = RunSettings()
        rounds = RestartPolicy(RunState(bytes(16)), JoinWindow(settings, lambda: 0.0), continues_on_failure=True)
        world = rounds.create_round(settings, bytes(16), "run", lambda: 0.0)
        self.assertIn("--on-loss continue", rounds.restart_blocker(world, ()))

    def test_finished_host_blocks_a_restart_only_without_a_quorum(self) -> None:
        blockers, options = [], DEFAULT_OPTIONS
        for quorum in (1, 2):
            settings = RunSettings(window=WindowSettings(min_rank_start=quorum))
            window = JoinWindow(settings, lambda: 0.0)
            rounds = RestartPolicy(RunState(bytes(16)), window, continues_on_failure=False)
            a, b = (window.admit(replace(self.offer(name), options=options)) for name in "ab")
            world = rounds.create_round(settings, bytes(16), "run", lambda: 0.0)
            world.restartable = {a: 30.0}
            world.confirm(b)
            blockers.append(rounds.restart_blocker(world, {a}))
        self.assertIsNone(blockers[0])
        self.assertRegex(blockers[1], "'b' already finished, and too few hosts remain for .*--min-rank-start$")

    def test_long_host_list_is_truncated(self) -> None:
        window = JoinWindow(RunSettings(), lambda: 0.0)
        members = [window.admit(self.offer(f"h{number}")) for number in range(10)]
        self.assertEqual(format_hosts(members[:1]), "host 'h0'")
        self.assertTrue(format_hosts(members).startswith("hosts 'h0', 'h1'"))
        self.assertTrue(format_hosts(members).endswith("'h7' and 2 more"))
