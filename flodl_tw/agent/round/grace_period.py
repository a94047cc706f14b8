"""Applies the grace period that the controller grants, and names the ranks that are slow to stop."""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import dataclass

from twisted.internet.interfaces import IReactorTime

from flodl_tw.agent.console import Log
from flodl_tw.agent.control.link import JoinLink
from flodl_tw.agent.round.stop_agreement import StopAgreement
from flodl_tw.agent.workers.processes import Children
from flodl_tw.core.formatting import describe_slow_stop
from flodl_tw.core.wire.grace import SLOW_STOP_SECS, GraceGranted, StillStopping
from flodl_tw.core.wire.kills import MAX_KILLED_RANKS
from flodl_tw.util.timers import PendingCall, after


@dataclass(eq=False)
class GracePeriod:
    """Keeps the agent, its guardian and the controller to one period, which is ``children.grace``."""

    clock: IReactorTime
    link: JoinLink
    children: Children
    agreement: StopAgreement
    round: int
    list_ranks: Callable[[], list[int]]
    """Returns the ranks that still have processes."""
    is_hung: Callable[[], bool]
    log: Log

    def __post_init__(self) -> None:
        self.is_granted = False
        """Whether the controller has planned this round's stop, and so stays connected after an Abort."""
        self.is_run_done = False
        """Whether the run has succeeded, so that the controller can no longer shorten a stop."""
        self._began_at: float | None = None
        self._timer: PendingCall | None = None

    def start(self) -> None:
        """Undo the previous round's grant. Call this before any rank starts."""
        self.children.guardian.set_grace(self.children.grace)
        self.link.on_grant = self.handle_grant
        if self.link.grant is not None:
            self.handle_grant(self.link.grant)

    def handle_grant(self, grant: GraceGranted) -> None:
        if grant.round != self.round:
            return
        self.is_granted = True
        if grant.is_explicit:
            self._impose(grant.secs)
        else:
            self.extend(grant.secs)

    def extend(self, secs: float) -> None:
        """Raise the period to ``secs``, unless the user has chosen it."""
        if not self.children.is_grace_explicit and secs > self.children.grace:
            self._set(secs)

    def record_stop(self) -> None:
        """Record that the period begins now. A second Ctrl-C starts it again."""
        self._began_at = self.clock.seconds()
        if self._timer is None:
            self._timer = after(self.clock, SLOW_STOP_SECS, self._report_slow_ranks)

    def close(self) -> None:
        self.link.on_grant = lambda grant: None
        if self._timer is not None:
            self._timer.cancel()

    def _impose(self, secs: float) -> None:
        self.children.is_grace_explicit = True
        if self._began_at is None:
            self._set(secs)
        else:
            self._set(min(self.children.grace, math.ceil(self.clock.seconds() - self._began_at + secs)))

    def _set(self, secs: float) -> None:
        added_secs = secs - self.children.grace
        # Hung ranks cannot save.
        if added_secs > 0 and self.is_hung():
            return
        self.children.change_grace(secs)
        self.children.guardian.set_grace(secs)
        if added_secs > 0:
            self.agreement.postpone(added_secs)

    def _report_slow_ranks(self) -> None:
        assert self._began_at is not None
        secs = round(self._began_at + self.children.grace - self.clock.seconds())
        ranks = self.list_ranks() if secs > 0 else []
        if not ranks:
            return
        if self.link.is_extended and not (self.link.ended or self.link.contact.is_cut_off or self.is_run_done):
            self.link.send_extension(StillStopping(self.round, tuple(ranks[:MAX_KILLED_RANKS]), secs))
        else:
            self.log(describe_slow_stop(ranks, len(ranks), secs, "press Ctrl-C or send SIGINT, up to three times"))
