"""The journal of a controller's events, and the log lines derived from them."""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Callable, Sequence
from itertools import islice
from typing import Final

from twisted.logger import Logger, LogLevel

from flodl_tw.core.formatting import mask_numbers
from flodl_tw.core.run.events import Event, HostJoined, HostLeft, RankExitReported, RunEvent
from flodl_tw.core.sanitize import quote_name
from flodl_tw.logs.rate_limit import RateCounter
from flodl_tw.util.timers import call_guarded

MAX_RECENT_EVENTS: Final = 4096
"""Events retained for clients that reconnect."""
MAX_EQUAL_EXITS_PER_MINUTE: Final = 64
MAX_JOINS_PER_LINE: Final = 16
MAX_HOST_LINES_PER_MINUTE: Final = 30

_log = Logger()


class Journal:
    """Numbers events and publishes them to listeners. ``wall`` returns Unix time."""

    def __init__(self, wall: Callable[[], float] = time.time) -> None:
        self.seq = 0
        """The number of the last event."""
        self._first_seq = 0
        self._recent: deque[Event] = deque(maxlen=MAX_RECENT_EVENTS)
        self.wall_clock = wall
        self._lines = EventLogger()
        self.listen_to_batches = self._lines.listeners.append
        """Registers a listener for the events of each log line; simultaneous joins form one batch."""
        self._listeners: list[Callable[[Event], object]] = []

    def start_after(self, seq: int) -> None:
        """Continue the event numbers above those of earlier controllers."""
        self.seq = seq
        self._first_seq = seq

    def publish(self, run_id: str, payload: RunEvent) -> None:
        self.seq += 1
        event = Event(self.seq, self.wall_clock(), run_id, payload)
        self._recent.append(event)
        self._lines.write(event)
        for listener in self._listeners:
            call_guarded(listener, event)

    def listen(self, listener: Callable[[Event], object]) -> Callable[[], None]:
        """Call ``listener`` with each future event. Return a function that unsubscribes it."""
        self._listeners.append(listener)
        return lambda: self._listeners.remove(listener)

    def since(self, seq: int) -> list[Event] | None:
        """Return the events after ``seq``, or None if they are not all retained."""
        missing = self.seq - max(seq, self._first_seq)
        if missing < 0 or missing > len(self._recent):
            return None
        return list(islice(self._recent, len(self._recent) - missing, None))

    def flush(self) -> None:
        """Log the buffered ``HostJoined`` events as one line. Call this at the end of a reactor iteration."""
        self._lines.flush()


class EventLogger:
    """Logs events. Joins in one reactor iteration share a line, because logging is a third of a join's cost."""

    def __init__(self) -> None:
        self.listeners: list[Callable[[Sequence[Event]], object]] = []
        self._joined: list[Event] = []
        self._joins_and_leaves = RateCounter()
        self._exits = RateCounter()

    def write(self, event: Event) -> None:
        if isinstance(event.payload, (HostJoined, HostLeft)):
            host = event.payload.host
            excess = self._joins_and_leaves.count(event.at, host) - MAX_HOST_LINES_PER_MINUTE
            if excess == 1:
                _log.warn("{host} keeps joining and leaving; muted for the rest of this minute", host=quote_name(host))
            if excess > 0:
                self.flush()
                self._notify([event])
                return
        if isinstance(event.payload, HostJoined):
            self._joined.append(event)
            if len(self._joined) < MAX_JOINS_PER_LINE:
                return
        self.flush()
        if type(event.payload) is RankExitReported:
            self._emit_exit(event, event.payload)
        elif not isinstance(event.payload, HostJoined):
            self._emit([event], event.payload.text)

    def flush(self) -> None:
        joined, self._joined = self._joined, []
        if joined:
            hosts = "; ".join(event.payload.host_summary for event in joined if isinstance(event.payload, HostJoined))
            last = joined[-1].payload
            assert isinstance(last, HostJoined)
            self._emit(joined, f"joined: {hosts}: {last.standing}")

    def _emit_exit(self, event: Event, exited: RankExitReported) -> None:
        """Log an exit. If it repeats many others, mark it so that only a JSON log shows it."""
        excess = self._exits.count(event.at, f"{exited.code} {mask_numbers(exited.error)}") - MAX_EQUAL_EXITS_PER_MINUTE
        remark = "; further exits like this one are muted for the rest of this minute" if excess == 0 else ""
        self._emit([event], exited.text + remark, is_muted=excess > 0)

    def _emit(self, events: Sequence[Event], text: str, *, is_muted: bool = False) -> None:
        level = LogLevel.levelWithName(events[0].payload.level.value)
        _log.emit(level, "{text}", text=text, happened=events, is_muted=is_muted)
        self._notify(events)

    def _notify(self, events: Sequence[Event]) -> None:
        for listener in self.listeners:
            call_guarded(listener, events)
