"""Reports a host whose heartbeats have stopped, long before the controller gives up on it."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Final

from flodl_tw.core.membership.ledger import Member
from flodl_tw.core.run import events
from flodl_tw.limits import HEARTBEAT_SECS
from flodl_tw.util.timers import DeadlineQueue

if TYPE_CHECKING:
    from flodl_tw.controller.controller import Controller

SILENCE_SECS: Final = 9.0
"""A host is reported after this time without a heartbeat, unless the timeouts are scaled up."""
CONFIRMATION_SECS: Final = HEARTBEAT_SECS / 2
QueueFactory = Callable[[float, Callable[[Member], None]], DeadlineQueue[Member]]


class SilenceWatcher:
    """Publishes HostSilent and HostResponding. It decides nothing, and its timers start at the first heartbeat."""

    def __init__(self, controller: Controller, create_queue: QueueFactory, scale: float) -> None:
        self._controller = controller
        self._secs = SILENCE_SECS * max(1, scale)
        # If this process was busy or suspended, the second timer leaves time to send and read the heartbeats.
        self._confirming = create_queue(CONFIRMATION_SECS, self._report)
        self._waiting = create_queue(self._secs - CONFIRMATION_SECS, self._confirming.start)

    def record_heartbeat(self, member: Member) -> None:
        self._confirming.stop(member)
        self._waiting.start(member)
        since = self._controller.run.links.silent.pop(member, None)
        if since is not None:
            self._publish(events.HostResponding(member.host, round(self._controller.clock.seconds() - since)))

    def record_outage(self, member: Member) -> None:
        """Say how long the run will wait for a host that was reported before it became unreachable."""
        run = self._controller.run
        if member in run.links.silent and member not in run.ledger.spares and self._waits_for_outage(member):
            self._report(member)

    def _waits_for_outage(self, member: Member) -> bool:
        run = self._controller.run
        return not (member in run.window.departing or run.is_controller_leaving)

    def _report(self, member: Member) -> None:
        run = self._controller.run
        if member in run.links and not run.state.has_ended:
            now = self._controller.clock.seconds()
            since = run.links.silent.setdefault(member, now - self._secs)
            is_idle = member in run.ledger.spares and not run.is_open
            event = events.HostSilent(member.host, round(now - since), is_idle)
            outage = run.window.unreachable.get(member)
            if outage is not None and self._waits_for_outage(member):
                event.wait_secs = run.settings.outage_secs
                can_do_without = run.rounds.restarts_left and run.outages.can_replace_hosts
                may_end_early = can_do_without and not run.outages.was_isolated_during(outage)
                event.early_secs = run.settings.rounds.early_loss_secs if may_end_early else 0
            self._publish(event)

    def _publish(self, event: events.RunEvent) -> None:
        self._controller.journal.publish(self._controller.run.run_id, event)
        self._controller.schedule_evaluation()
