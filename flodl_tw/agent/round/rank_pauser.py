"""Pauses the ranks of a host that is cut off, before the controller may start another world without it."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

from twisted.internet.interfaces import IReactorTime

from flodl_tw.agent.console import Log
from flodl_tw.agent.control.link import JoinLink
from flodl_tw.agent.round.group_state import GroupState
from flodl_tw.agent.round.stop_agreement import StopAgreement
from flodl_tw.agent.workers.monitor import RankMonitor
from flodl_tw.agent.workers.processes import Children

GUARDIAN_DELAY_SECS: Final = 4
"""If the agent is frozen or killed, the guardian kills the ranks once their pause is overdue by this much."""


@dataclass(eq=False)
class RankPauser:
    """Acts after each poll of the link's contact. ``kill`` must end the ranks without letting them run again.

    Ranks whose stop the controller knows of are exempt, unless they have already paused and stay cut off.
    """

    clock: IReactorTime
    link: JoinLink
    children: Children
    monitor: RankMonitor
    agreement: StopAgreement
    has_peers: bool
    """Whether the world has other hosts, so that a collective shows that the controller still hears of these ranks."""
    get_state: Callable[[], GroupState]
    kill: Callable[[], None]
    log: Log

    def __post_init__(self) -> None:
        self._is_watching = False
        self._pause_overdue_at: float | None = None
        self._guardian_kill_at: float | None = None
        self.agreement.on_change = self._handle_agreement

    def start(self) -> None:
        if self.link.contact.pause_secs:
            self._is_watching = True
            self.link.contact.on_poll = self._update

    def stop(self) -> None:
        """Pause no ranks from now on. The end of their grace period still applies."""
        self._is_watching = False
        self.link.contact.on_poll = lambda: None
        self._set_deadline(None)

    def _handle_agreement(self) -> None:
        self._update_guardian()
        # The next poll may already find the host cut off.
        if self._is_watching and not (self.link.contact.is_cut_off or self.children.is_paused):
            self._update()

    def _update(self) -> None:
        cut_off_at = self.link.contact.cut_off_at
        if self.link.ended:
            self.stop()
        elif cut_off_at is None:
            self._set_deadline(None)
            self._resume()
            if self.agreement.is_known and self.link.contact.has_recent_contact:
                self.stop()
        elif self.children.is_paused:
            self._pause()
        else:
            secs = self._find_last_activity(cut_off_at) + self.link.contact.pause_secs - self.clock.seconds()
            self._set_deadline(secs if secs > 0 else None)
            if secs <= 0 and self.children.has_processes:
                self._pause()

    def _find_last_activity(self, cut_off_at: float) -> float:
        """Return the time of the last contact, or of the last collective with other hosts."""
        if not self.has_peers:
            return cut_off_at
        if self.get_state().is_stopping:
            # Progress is no longer reported, but the ranks may be saving a checkpoint together.
            self.monitor.sample()
            self.monitor.poll()
        return max(cut_off_at, self.monitor.progressed_at)

    def _pause(self) -> None:
        """Pause the ranks, also if they already are, because a scheduler or a user may have sent them SIGCONT."""
        was_paused = self.children.is_paused
        self.children.pause()
        if was_paused:
            return
        if self.get_state() is GroupState.STOPPING:
            # This host is leaving, and must not wait for the outage to end.
            self.kill()
        else:
            self.log("pausing the ranks until contact returns, because the controller may replace this host", "warn")

    def _resume(self) -> None:
        if self.children.is_paused:
            self.children.resume()
            self.log("resuming the ranks")

    def _set_deadline(self, secs: float | None) -> None:
        """Make the guardian kill the ranks unless they have paused in ``secs``."""
        self._pause_overdue_at = None if secs is None else self.children.guardian.now() + secs + GUARDIAN_DELAY_SECS
        self._update_guardian()

    def _update_guardian(self) -> None:
        """Give the guardian the earlier of the two deadlines. Without any, leave the lease of failover alone."""
        kill_at = min((at for at in (self._pause_overdue_at, self.agreement.kill_at) if at is not None), default=None)
        if kill_at != self._guardian_kill_at:
            self._guardian_kill_at = kill_at
            self.children.guardian.set_kill_time(kill_at)
