"""Event counts since process start, for metrics."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable

from flodl_tw.core.diagnosis.xid import Severity
from flodl_tw.core.run.events import (
    EVENT_TYPES,
    Event,
    HostFaultFound,
    HostJoined,
    HostRefused,
    RankExitReported,
    RoundOver,
    RunEnded,
    RunEvent,
)


class EventCounts:
    """A journal observer that counts events by name and label."""

    def __init__(self) -> None:
        self._counts: Counter[tuple[str, str]] = Counter()
        self.host_faults: Counter[str] = Counter()
        """The faults of each source, counted once per host and round."""
        self._round: tuple[str, int] | None = None
        self._faulty: set[tuple[str, str]] = set()

    def record(self, event: Event) -> None:
        self._counts[event.payload.NAME, get_event_label(event.payload)] += 1
        if type(event.payload) is HostFaultFound:
            self._record_fault(event.run_id, event.payload)

    def _record_fault(self, run_id: str, fault: HostFaultFound) -> None:
        if self._round != (run_id, fault.round):
            self._round = (run_id, fault.round)
            self._faulty = set()
        if not fault.may_be_unrelated and fault.severity != Severity.PROGRAM.value:
            new = {(host, fault.source) for host in fault.hosts} - self._faulty
            self._faulty |= new
            self.host_faults[fault.source] += len(new)

    def count_by_name(self) -> dict[str, int]:
        """Return the count for every event name, including zeros."""
        counts = Counter[str]()
        for (name, _), count in self._counts.items():
            counts[name] += count
        return {kind.NAME: counts[kind.NAME] for kind in EVENT_TYPES}

    def count_by_label(self, kind: type[RunEvent], labels: Iterable[str]) -> dict[str, int]:
        return {label: self._counts[kind.NAME, label] for label in labels}


EXIT_LABELS = ("clean", "failed", "signal")
RUN_RESULT_LABELS = ("done", "failed", "nobody-came")
"""``nobody-came`` is a join window that closed without hosts and is not an error."""


def get_event_label(event: RunEvent) -> str:
    """Return the event's metric label, or an empty string if it has none."""
    match event:
        case HostJoined():
            # The most frequent event goes first, because a failed match against an ABC is slow.
            return ""
        case HostRefused():
            return event.code
        case RankExitReported():
            if not event.code:
                return "clean"
            return "signal" if event.code < 0 else "failed"
        case RoundOver():
            return event.cause
        case RunEnded():
            return event.phase if event.lost or event.why is None else "nobody-came"
    return ""
