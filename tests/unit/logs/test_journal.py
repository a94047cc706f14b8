"""Event numbering, retention, delivery and logging."""

from __future__ import annotations

import json

from twisted.logger import LogLevel, globalLogPublisher

from flodl_tw.core.run.events import EVENT_TYPES, Event, HostJoined, HostLeft, RankExitReported, TrainingStarted
from flodl_tw.logs.journal import MAX_HOST_LINES_PER_MINUTE, MAX_RECENT_EVENTS, Journal
from flodl_tw.logs.observers import format_json, format_text
from flodl_tw.testing import ClockedController
from tests.support.in_memory import InMemoryTestCase, join_hosts, window


class JournalTests(InMemoryTestCase):
    def test_each_transition_of_a_run_is_one_event_in_order(self) -> None:
        harness = ClockedController(window(target_ranks=2))
        seen: list[Event] = []
        harness.controller.journal.listen(seen.append)
        conns = join_hosts(harness, 2)
        harness.turn()
        conns[0].messages()
        conns[0].send(conns[0].talk.encode_exit(0, 1))
        harness.turn()
        names = ["host-joined", "host-joined", "world-forms", "world-trains", "rank-exited", "run-ended"]
        self.assertEqual([event.payload.NAME for event in seen], names)
        self.assertEqual([event.seq for event in seen], list(range(2, 8)))
        self.assertEqual({event.run_id for event in seen}, {harness.controller.run.run_id})

    def test_event_json_matches_log_line(self) -> None:
        harness = ClockedController(window(target_ranks=1))
        seen: list[Event] = []
        harness.controller.journal.listen(seen.append)
        join_hosts(harness, 1)
        harness.turn()
        for event in seen:
            result = json.loads(json.dumps(event.as_json()))
            self.assertEqual((result["event"], result["level"]), (event.payload.NAME, event.payload.level.value))
            self.line(result["text"])

    def test_text_log_mutes_equal_exits_but_not_a_different_one(self) -> None:
        journal, logged = Journal(lambda: 0.0), []
        globalLogPublisher.addObserver(logged.append)
        self.addCleanup(globalLogPublisher.removeObserver, logged.append)
        for rank in range(1, 200):
            journal.publish("run", RankExitReported("a", rank, rank, 1, f"lost peer {rank}"))
        journal.publish("run", RankExitReported("a", 0, 0, 1, "bad batch"))
        *_, last_shown, other = lines = list(filter(None, map(format_text, logged)))
        self.assertEqual((len(lines), len(list(filter(None, map(format_json, logged))))), (65, 200))
        self.assertIn("muted", last_shown)
        self.assertIn("bad batch", other)

    def test_flapping_host_is_muted_but_events_are_published(self) -> None:
        journal = Journal(lambda: 60.0 * ((journal.seq - 1) // 1000))
        written: list[Event] = []
        journal.listen_to_batches(written.extend)
        for _ in range(500):
            journal.publish("run", HostJoined("a", "10.0.0.1", range(1), "cpu", False, "1 rank in"))
            journal.publish("run", HostLeft("a", "closed", False, "0 ranks in"))
        self.assertEqual(len(self.lines()), MAX_HOST_LINES_PER_MINUTE + 1)
        self.line("'a'", "muted", level=LogLevel.warn)
        self.assertEqual([event.seq for event in written], list(range(1, 1001)))
        journal.publish("run", HostLeft("a", "closed", False, "a minute later"))
        self.line("a minute later")

    def test_since_returns_missed_events_or_none(self) -> None:
        journal = Journal(lambda: 1.0)
        for _ in range(MAX_RECENT_EVENTS + 10):
            journal.publish("run", TrainingStarted(0))
        missed = journal.since(journal.seq - 3)
        self.assertEqual(
            [event.seq for event in missed or ()],
            [MAX_RECENT_EVENTS + 8, MAX_RECENT_EVENTS + 9, MAX_RECENT_EVENTS + 10],
        )
        self.assertEqual(journal.since(journal.seq), [])
        self.assertEqual(len(journal.since(10) or ()), MAX_RECENT_EVENTS)
        for seq in (9, journal.seq + 1):
            self.assertIsNone(journal.since(seq))

    def test_failing_listener_does_not_affect_others(self) -> None:
        journal = Journal()
        seen: list[Event] = []
        stop = journal.listen(lambda event: 1 / 0)
        journal.listen(seen.append)
        journal.publish("run", TrainingStarted(0))
        self.assertEqual(len(self.flushLoggedErrors(ZeroDivisionError)), 1)
        stop()
        journal.publish("run", TrainingStarted(0))
        self.assertEqual(len(seen), 2)

    def test_event_names_are_unique_and_levels_valid(self) -> None:
        names = [kind.NAME for kind in EVENT_TYPES]
        self.assertEqual(len(set(names)), len(names))
        self.assertTrue(all(names))
        self.assertEqual({level.value for level in type(TrainingStarted(0).level)}, {"info", "warn", "error"})
        self.assertTrue(all(LogLevel.levelWithName(level.value) for level in type(TrainingStarted(0).level)))
