"""Helpers for in-memory controller tests with a fake clock."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from twisted.logger import LogLevel, formatEvent, globalLogPublisher
from twisted.trial.unittest import SynchronousTestCase

from flodl_tw.core.membership.window_policy import StartMode, WindowSettings
from flodl_tw.core.run.settings import OnLoss, RunSettings
from flodl_tw.net import sockets
from flodl_tw.testing import ClockedController, FakeDial, make_hello

FIRST_ROUND = {
    "round": 0,
    "restarts": 0,
    "restarts_left": 0,
    "rounds": [],
    "waiting": [],
    "preemptions": 0,
    "preemptions_left": None,
    "quarantine": [],
    "silent_hosts": [],
    "host_faults": [],
}
"""The round fields of ``run.json`` before any restart."""
TOKEN = bytes.fromhex("00112233445566778899aabbccddeeff")


def window(
    *, join_timeout: int = 300, max_join_timeout: int = 600, on_loss: OnLoss = OnLoss.ABORT, **fields: Any
) -> RunSettings:
    """Build run settings from unscaled window settings."""
    times = {"join_timeout": join_timeout, "max_join_timeout": max_join_timeout}
    secs = {"window_secs": float(join_timeout), "cap_secs": float(max_join_timeout)}
    return RunSettings(window=WindowSettings(**{**times, **secs, **fields}), on_loss=on_loss)


MANUAL = StartMode.MANUAL
HYBRID = StartMode.HYBRID


class InMemoryTestCase(SynchronousTestCase):
    """A test case that captures log events."""

    def setUp(self) -> None:
        # A controller derives its capacity from this limit.
        self.patch(sockets, "get_descriptor_limit", lambda: 65536)
        self.events: list[dict[str, Any]] = []
        observer = self.events.append
        globalLogPublisher.addObserver(observer)
        self.addCleanup(globalLogPublisher.removeObserver, observer)

    def lines(self, least: LogLevel = LogLevel.info) -> list[str]:
        """Return the log lines at or above a level."""
        return [formatEvent(event) for event in self.events if event["log_level"] >= least]

    def line(self, *parts: str, level: LogLevel | None = None) -> str:
        """Assert that exactly one line at info or above contains all parts, and return it."""
        found = [event for event in self.events if event["log_level"] >= LogLevel.info]
        found = [event for event in found if all(part in formatEvent(event) for part in parts)]
        self.assertEqual(len(found), 1, f"lines with {parts}, of {self.lines()}")
        if level is not None:
            self.assertIs(found[0]["log_level"], level)
        return formatEvent(found[0])

    def clear_log(self) -> None:
        """Clear the captured log."""
        self.events.clear()

    def assert_idle(self, harness: ClockedController) -> None:
        """Assert that no timers are pending."""
        self.assertEqual([str(call) for call in harness.clock.getDelayedCalls()], [])


def run_iterations(harness: ClockedController, check: Callable[[int], object], count: int) -> None:
    """Run ``count`` reactor turns with no time passing, and call ``check(n)`` after the nth (from 1)."""
    turn = 0

    def after() -> None:
        nonlocal turn
        turn += 1
        check(turn)
        if turn < count:
            harness.clock.callLater(0, after)

    harness.clock.callLater(0, after)
    harness.clock.advance(0)


def join_hosts(harness: ClockedController, hosts: int, devices: int = 1) -> list[FakeDial]:
    """Join hosts ``h0``, ``h1``, ... within one reactor iteration."""
    peers = []
    for number in range(hosts):
        peer = harness.dial(f"10.0.{number // 250}.{number % 250 + 1}")
        peer.join(make_hello(f"h{number}", devices))
        peers.append(peer)
    return peers
