"""Event counters."""

from __future__ import annotations

import unittest

from flodl_tw.core.run.events import (
    EVENT_TYPES,
    Event,
    HostReady,
    HostRefused,
    RankExitReported,
    RoundOver,
    RunEnded,
    RunEvent,
    TrainingStarted,
)
from flodl_tw.core.run.restart_policy import RestartCause
from flodl_tw.core.status.event_counts import EXIT_LABELS, RUN_RESULT_LABELS, EventCounts


def count_events(*events: RunEvent) -> EventCounts:
    counter = EventCounts()
    for seq, payload in enumerate(events):
        counter.record(Event(seq, 0.0, "run", payload))
    return counter


class EventCountsTests(unittest.TestCase):
    def test_counts_by_name_include_zeros(self) -> None:
        events = count_events(HostReady("a", ""), TrainingStarted(0), HostReady("b", "")).count_by_name()
        self.assertEqual(list(events), [kind.NAME for kind in EVENT_TYPES])
        self.assertEqual({name: count for name, count in events.items() if count}, {"host-ready": 2, "world-trains": 1})

    def test_exits_are_labelled_clean_failed_or_signal(self) -> None:
        counter = count_events(*(RankExitReported("a", 0, 0, code, "") for code in (0, 0, 0, 1, 137, -9)))
        self.assertEqual(counter.count_by_label(RankExitReported, EXIT_LABELS), {"clean": 3, "failed": 2, "signal": 1})
        self.assertEqual(counter.count_by_name()["rank-exited"], 6)

    def test_empty_run_is_not_counted_as_failed(self) -> None:
        ended = RunEnded("done", None, False), RunEnded("failed", "why", True), RunEnded("failed", "why", False)
        self.assertEqual(
            count_events(*ended).count_by_label(RunEnded, RUN_RESULT_LABELS), {"done": 1, "failed": 1, "nobody-came": 1}
        )

    def test_refusals_are_labelled_by_code_and_rounds_by_cause(self) -> None:
        counter = count_events(HostRefused("a", "b", "bad-host", ""), RoundOver(0, "loss", "why", 1, 0))
        self.assertEqual(
            counter.count_by_label(HostRefused, ("bad-host", "bad-label")), {"bad-host": 1, "bad-label": 0}
        )
        self.assertEqual(
            counter.count_by_label(RoundOver, (cause.value for cause in RestartCause)),
            {"loss": 1, "growth": 0, "operator": 0, "preemption": 0},
        )
