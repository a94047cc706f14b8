"""The conditions that delay the next world. They ensure that two worlds of one job never train at once."""

from __future__ import annotations

from collections.abc import Callable, Collection, KeysView
from itertools import chain
from math import inf
from typing import Final

from flodl_tw.core.membership.ledger import Member

FENCE_MARGIN_SECS: Final = 5
"""Allowance for clock drift and for SIGKILL to take effect."""


class Barrier:
    """Tracks the hosts and the periods that the next world waits for. ``seconds`` is a monotonic clock."""

    def __init__(self, seconds: Callable[[], float], ready_secs: float) -> None:
        self.awaited: Collection[str] = ()
        """A live view of the hosts that may reconnect, or that have left and may still have running ranks."""
        self.fences: dict[Member, float] = {}
        """The stopping hosts that have disconnected, with the time until which their ranks may run."""
        self._seconds = seconds
        self._ready_secs = ready_secs
        self._stopping: dict[Member, float] = {}
        self._checking: dict[Member, float] = {}
        self._holds: dict[str | None, float] = {}

    @property
    def stopping(self) -> KeysView[Member]:
        """The hosts that are still stopping the previous round's ranks."""
        return self._stopping.keys()

    @property
    def checking(self) -> KeysView[Member]:
        """The promoted spares that have yet to pass their checks."""
        return self._checking.keys()

    @property
    def has_hosts(self) -> bool:
        """Whether the next world waits for any host."""
        return bool(self._stopping or self._checking or self.awaited)

    @property
    def is_closed(self) -> bool:
        return self.has_hosts or bool(self.hold_secs)

    @property
    def hold_secs(self) -> float:
        return max(0.0, max(self._holds.values()) - self._seconds()) if self._holds else 0.0

    @property
    def fence_secs(self) -> float:
        """The time until the ranks of every disconnected host have stopped."""
        return max(0.0, max(self.fences.values()) - self._seconds()) if self.fences else 0.0

    @property
    def stop_secs(self) -> float:
        """The time until every stopping host is overdue, or its fence has ended."""
        return max(0.0, max(self._stopping.values(), default=-inf) - self._seconds())

    @property
    def max_delay_secs(self) -> float:
        """The time until every hold has ended, and every stopping host is overdue."""
        deadline = max(chain(self._holds.values(), self._stopping.values()), default=None)
        return 0.0 if deadline is None else max(0.0, deadline - self._seconds())

    def list_hosts(self) -> list[str]:
        """Return the hosts that may still have ranks of the previous round."""
        return list(dict.fromkeys((*(member.host for member in self._stopping), *self.awaited)))

    def expect_ready(self, member: Member, secs: float) -> None:
        """Wait until the member, which needs up to ``secs`` from now, has stopped its ranks."""
        self._stopping[member] = self._seconds() + secs + self._ready_secs

    def fence(self, member: Member, secs: float) -> None:
        """Wait ``secs`` for a disconnected member's ranks to stop, or until it is released. Replace its deadline."""
        self._stopping[member] = self.fences[member] = self._seconds() + secs

    def release(self, member: Member) -> bool:
        """Stop waiting for the member. Return whether it was stopping its ranks."""
        self.fences.pop(member, None)
        return self._stopping.pop(member, None) is not None

    def expect_check(self, member: Member, secs: float) -> None:
        """Wait until the member, which needs up to ``secs`` from now, has checked itself."""
        self._checking[member] = self._seconds() + secs + self._ready_secs

    def end_check(self, member: Member) -> bool:
        """Stop waiting for the member's check. Return whether it had one."""
        return self._checking.pop(member, None) is not None

    def postpone(self, member: Member, secs: float) -> None:
        """Give the member ``secs`` more to stop its ranks or to check itself, if it has been asked to."""
        for deadlines in (self._stopping, self._checking):
            if member in deadlines:
                deadlines[member] += secs

    def list_overdue(self) -> list[Member]:
        if self.secs_to_deadline() != 0:
            return []
        now = self._seconds()
        return [member for member, deadline in (self._stopping | self._checking).items() if now >= deadline]

    def secs_to_deadline(self) -> float | None:
        """Return the seconds until the first host is overdue, or None if no host has a deadline."""
        deadline = min(chain(self._stopping.values(), self._checking.values()), default=None)
        return None if deadline is None else max(0.0, deadline - self._seconds())

    def hold(self, secs: float, host: str | None = None) -> None:
        """Wait for ``secs``, or until ``host`` joins. This never shortens an earlier hold."""
        self._holds[host] = max(self._holds.get(host, -inf), self._seconds() + secs)

    def end_hold(self, host: str) -> None:
        self._holds.pop(host, None)

    def clear_holds(self) -> None:
        self._holds.clear()
