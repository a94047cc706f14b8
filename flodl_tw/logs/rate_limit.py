"""Rate limits for log lines that peers can trigger repeatedly."""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

from twisted.internet.interfaces import IReactorTime
from twisted.logger import Logger, LogLevel

from flodl_tw.util.timers import DeadlineQueue

SUMMARY_INTERVAL_SECS: Final = 60
MAX_KEYS: Final = 1024
"""Limit on tracked (address, kind) pairs. Further addresses share one counter per kind."""
OTHERS: Final = "other addresses"

_log = Logger()


class RateCounter:
    """Counts occurrences per key and minute, so that callers can log only the first few."""

    def __init__(self) -> None:
        self._counts: dict[str, int] = {}
        self._started = -math.inf

    def count(self, now: float, key: str = "") -> int:
        """Record an occurrence and return its number within the current minute, starting at 1."""
        if not self._started <= now < self._started + SUMMARY_INTERVAL_SECS:
            self._started = now
            self._counts.clear()
        count = self._counts[key] = self._counts.get(key, 0) + 1
        return count


@dataclass(slots=True)
class _Suppressed:
    level: LogLevel
    count: int = 0
    last: str = ""


class RateLimitedLog:
    """Summarizes repeated lines, so that a reconnecting client cannot fill the disk."""

    def __init__(self, clock: IReactorTime) -> None:
        self._kinds: dict[tuple[str, str], _Suppressed] = {}
        self._intervals: DeadlineQueue[tuple[str, str]] = DeadlineQueue(
            clock, SUMMARY_INTERVAL_SECS, self._end_interval
        )

    def log(
        self,
        address: str,
        kind: str,
        text: str,
        level: LogLevel = LogLevel.info,
        emit: Callable[[], object] | None = None,
    ) -> None:
        """Log ``text`` (or call ``emit``), but only count it if this address and kind occurred in the last minute."""
        key = (address, kind)
        if key not in self._kinds and len(self._kinds) >= MAX_KEYS:
            key = (OTHERS, kind)
        entry = self._kinds.get(key)
        if entry is None:
            self._kinds[key] = _Suppressed(level)
            self._intervals.start(key)
            if emit is None:
                _log.emit(level, "{text}", text=text)
            else:
                emit()
        else:
            entry.count += 1
            entry.last = text

    def clear(self) -> None:
        """Log the pending summaries and stop the timer."""
        for key in self._kinds:
            self._log_summary(key)
        self._kinds.clear()
        self._intervals.clear()

    def _end_interval(self, key: tuple[str, str]) -> None:
        if self._log_summary(key):
            self._intervals.start(key)
        else:
            del self._kinds[key]

    def _log_summary(self, key: tuple[str, str]) -> int:
        """Log and return the number of lines suppressed since the last summary."""
        address, kind = key
        entry = self._kinds[key]
        count, entry.count = entry.count, 0
        if count:
            text = "{count} more from {address} within {secs} s ({kind}), most recent: {last}"
            _log.emit(
                entry.level, text, count=count, address=address, secs=SUMMARY_INTERVAL_SECS, kind=kind, last=entry.last
            )
        return count
