"""Tells the controller when the ranks' grace period ends, and holds the ranks to that time."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

from twisted.internet.interfaces import IReactorTime

from flodl_tw.agent.control.link import JoinLink
from flodl_tw.agent.workers.processes import Children
from flodl_tw.core.wire.features import Feature
from flodl_tw.core.wire.known_stops import Stopping
from flodl_tw.util.timers import PendingCall, after

AGENT_KILL_SECS: Final = 0.5
"""A running agent has killed the ranks this long after their grace period."""
GUARDIAN_KILL_SECS: Final = 1.5
"""If the agent is frozen or killed, the guardian kills the ranks this long after their grace period."""
LOSS_NOTICE_SECS: Final = 2.0
"""After this time and ``AGENT_KILL_SECS``, a frame that was lost has shown as an outage."""


@dataclass(eq=False)
class StopAgreement:
    """One round's stop, as far as the controller knows of it.

    The controller holds the next world until the announced time, so the ranks need not pause during an outage.
    ``kill`` must end the ranks at once. It is called if a longer grace period could not be announced.
    """

    clock: IReactorTime
    link: JoinLink
    children: Children
    kill: Callable[[], None]

    def __post_init__(self) -> None:
        self.is_known = False
        """Whether the controller has ended the round, or has acknowledged this host's departure."""
        self.kill_at: float | None = None
        """The time at which the guardian must kill the ranks, on its own clock."""
        self.on_change: Callable[[], None] = lambda: None
        self._is_supported = self.link.has_feature(Feature.KNOWN_STOPS) and self.link.applies_outage_timeout
        self._announced_end = 0.0
        self._enforced_end: float | None = None
        self._timer: PendingCall | None = None

    def announce(self, grace: float, *, may_be_replaced: bool) -> None:
        """Say that the ranks' grace period begins now. A second Ctrl-C makes it begin again."""
        if not self._is_supported:
            return
        self.link.send_extension(Stopping(grace))
        guardian = self.children.guardian
        self._announced_end = guardian.now() + guardian.stop_delay + grace
        if self._enforced_end is not None:
            # The later end applies only if the controller has received it, which is known by this time.
            self._enforce(max(self._enforced_end, guardian.now() + LOSS_NOTICE_SECS))
        elif may_be_replaced:
            self._enforce(self._announced_end)

    def announce_exit(self) -> None:
        """Say that no process is left. Ready follows only after the health check."""
        if self._is_supported:
            self.link.send_extension(Stopping(0))

    def confirm(self) -> None:
        """Handle RoundEnded, Abort or StopAcknowledged."""
        self.is_known = self._is_supported
        self.on_change()

    def close(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self.kill_at = None

    def _enforce(self, end: float) -> None:
        self.close()
        self._enforced_end = end
        self.kill_at = end + GUARDIAN_KILL_SECS
        secs = end + AGENT_KILL_SECS - self.children.guardian.now()
        self._timer = after(self.clock, max(0, secs), self._expire, end)
        self.on_change()

    def _expire(self, end: float) -> None:
        is_extended = end < self._announced_end
        if is_extended and not self.link.contact.is_cut_off:
            self._enforce(self._announced_end)
            return
        if is_extended:
            self.kill()
        # A rank can take seconds to die, and the guardian would then report that this agent had frozen.
        self.kill_at = None
        self.on_change()
