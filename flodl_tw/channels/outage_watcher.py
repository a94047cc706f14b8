"""Finds out whether a host with a late heartbeat is unreachable, and disconnects it once the run gives up on it."""

from __future__ import annotations

from collections.abc import Hashable
from dataclasses import dataclass
from typing import Final, Protocol

from flodl_tw.controller.controller import Controller
from flodl_tw.controller.silence_watcher import SilenceWatcher
from flodl_tw.core.membership.ledger import Member
from flodl_tw.core.outage import PROBE_SECS, Outage, compute_max_wait
from flodl_tw.core.run.run import Run
from flodl_tw.limits import HEARTBEAT_SECS
from flodl_tw.mux.interfaces import IChannelContext
from flodl_tw.mux.peeker import Peeker
from flodl_tw.net import sockets
from flodl_tw.util.timers import DeadlineQueue

LATE_SECS: Final = HEARTBEAT_SECS + 1.5
"""The time after a heartbeat at which the controller starts to probe the host."""
POLL_SECS: Final = 0.5
MIN_QUIET_SECS: Final = 2 * PROBE_SECS
"""A host that has responded more recently is reachable."""
BACKOFF_FACTOR: Final = 4
"""An agent retransmits within twice the length of an outage. This also covers the next attempt, if that one is lost."""
STANDSTILL_SECS: Final = HEARTBEAT_SECS
"""A check that is this late shows that the controller has stood still, as a paused virtual machine does."""
WAKING_SECS: Final = 1.5
"""Time for the heartbeats of agents that were suspended together with the controller."""


class WatchedLink(Hashable, Protocol):
    """The part of ``JoinProtocol`` that the watcher uses."""

    run: Run
    member: Member | None
    peeker: Peeker

    @property
    def is_unreachable(self) -> bool: ...

    def hold_messages(self) -> None: ...

    def release_messages(self) -> None: ...

    def heartbeat_timed_out(self) -> None: ...

    def give_up(self) -> None: ...


@dataclass(slots=True)
class _Suspect:
    member: Member
    heartbeat_at: float
    checked_at: float
    """When the host was last polled or, before the first poll, when its heartbeat became late."""
    outage: Outage | None = None
    unanswered_at: float = 0
    """The latest poll at which the host's machine had not responded, or that followed a standstill."""
    has_stood_still: bool = False


class OutageWatcher:
    """Watches the hosts that can wait for an outage. It polls only the sockets of those whose heartbeat is late.

    Keepalive probes show within a second that the network has returned, but the kernel sends them only on a connection
    without unacknowledged data. Messages to an unreachable host are therefore held back. The agent's own frames can
    follow up to two minutes later, and the outage lasts until they do.

    Each direction has its own back-off. If a message to the host was lost, later ones can therefore queue behind it for
    two minutes after the outage. The watcher polls the socket until this backlog is gone.
    """

    def __init__(self, mux: IChannelContext, controller: Controller, silence: SilenceWatcher) -> None:
        self._controller = controller
        self._silence = silence
        self._limits = mux.limits
        self._suspects: dict[WatchedLink, _Suspect] = {}
        self._backlogged: dict[WatchedLink, Member] = {}
        self._heartbeat_times: dict[WatchedLink, float] = {}
        """The latest heartbeat of each host whose connection has the long timeout."""
        # An outage must be recognized before the kernel's timeout, and before a hang would be blamed on a rank.
        secs = min(LATE_SECS, mux.limits.keepalive_idle, (controller.settings.hangs.timeout_secs or 2 * LATE_SECS) / 2)
        self._heartbeats: DeadlineQueue[WatchedLink] = mux.create_deadline_queue(secs, self._start_probing)
        self._polls: DeadlineQueue[OutageWatcher] = mux.create_deadline_queue(POLL_SECS, OutageWatcher._poll)

    def __contains__(self, link: WatchedLink) -> bool:
        """Return whether the host is being probed."""
        return link in self._suspects

    def expect_heartbeat(self, link: WatchedLink) -> None:
        """Watch a host that starts its heartbeats now, because an outage can keep even the first from arriving."""
        if link not in self._suspects and link not in self._heartbeats:
            self._await_heartbeat(link)

    def record_heartbeat(self, link: WatchedLink) -> None:
        self._await_heartbeat(link)
        suspect = self._suspects.pop(link, None)
        if suspect is not None:
            sockets.set_keepalive(link.peeker.transport, self._limits.keepalive_idle, self._limits.keepalive_interval)
            self._end_outage(link, suspect)

    def forget(self, link: WatchedLink) -> None:
        self._heartbeats.stop(link)
        self._heartbeat_times.pop(link, None)
        self._suspects.pop(link, None)
        self._end_backlog(link)

    def _await_heartbeat(self, link: WatchedLink) -> None:
        self._heartbeats.start(link)
        if link.run.latest_round is None:
            return
        if link not in self._heartbeat_times:
            # A controller that stands still could not do this when an outage begins.
            _extend_timeout(link)
        self._heartbeat_times[link] = self._controller.clock.seconds()

    def _start_probing(self, link: WatchedLink) -> None:
        if link.member is None or link.run.state.has_ended:
            return
        if link.run.latest_round is None:
            # The first join window leaves it to the kernel's timeout, but a world may form before that.
            self._heartbeats.start(link)
            return
        _extend_timeout(link)
        sockets.set_keepalive(link.peeker.transport, PROBE_SECS, PROBE_SECS)
        late_secs = self._heartbeats.seconds
        heartbeat_at = self._heartbeat_times.setdefault(link, self._controller.clock.seconds() - late_secs)
        self._suspects[link] = _Suspect(link.member, heartbeat_at, heartbeat_at + late_secs)
        self._start_polling()

    def _start_polling(self) -> None:
        if self not in self._polls:
            self._polls.start(self)

    def _poll(self) -> None:
        run = self._controller.run
        if not (self._suspects or self._backlogged):
            return
        self._polls.start(self)
        if run.state.has_ended:
            return
        for link, member in list(self._backlogged.items()):
            self._check_backlog(link, member, POLL_SECS)
        for link, suspect in list(self._suspects.items()):
            self._poll_host(link, suspect)
        if run.window.unreachable:
            links = {suspect.member: link for link, suspect in self._suspects.items()}
            for member in run.outages.find_lost_hosts():
                links[member].give_up()

    def _poll_host(self, link: WatchedLink, suspect: _Suspect) -> None:
        now = self._controller.clock.seconds()
        status = sockets.read_tcp_status(link.peeker.transport)
        if status is None:
            return
        self._check_standstill(link, suspect, now)
        outage = suspect.outage
        if outage is not None:
            outage.heard_at = now - status.quiet_secs
        if status.is_unanswered and status.quiet_secs >= MIN_QUIET_SECS:
            suspect.unanswered_at = now
            if outage is None:
                suspect.outage = Outage.begin(status, now)
                return
            outage.record_silence(status, now)
            self._start_outage(link, suspect.member, outage)
        elif outage is None or not link.is_unreachable:
            suspect.outage = None
        elif now >= outage.began_at + self._compute_freeze_secs(link, suspect.unanswered_at - outage.began_at):
            self._end_outage(link, suspect)
            link.heartbeat_timed_out()

    def _check_standstill(self, link: WatchedLink, suspect: _Suspect, now: float) -> None:
        """Count the time in which the controller stood still as an outage, because its packets may have been lost.

        The host's machine then responds at once, but its agent's frames wait for their next retransmission.
        """
        if now >= suspect.checked_at + STANDSTILL_SECS:
            suspect.has_stood_still = True
            suspect.unanswered_at = now
        suspect.checked_at = now
        if suspect.has_stood_still and now >= suspect.unanswered_at + WAKING_SECS:
            suspect.has_stood_still = False
            # An agent that has waited for longer was suspended too, and must not count as frozen at once.
            began_at = max(suspect.heartbeat_at, now - link.run.settings.outage_secs)
            suspect.outage = suspect.outage or Outage(began_at, now)
            self._start_outage(link, suspect.member, suspect.outage)

    def _start_outage(self, link: WatchedLink, member: Member, outage: Outage) -> None:
        if not link.is_unreachable:
            link.hold_messages()
            link.run.start_outage(member, outage)
            self._silence.record_outage(member)

    def _compute_freeze_secs(self, link: WatchedLink, outage_secs: float) -> float:
        """Return the time from the start of an outage until a running agent has got through or given up.

        ``outage_secs`` includes the gaps of a flapping link, because the agent's delay grows during those too.
        """
        secs = BACKOFF_FACTOR * outage_secs + self._limits.heartbeat
        return min(secs, compute_max_wait(link.run.settings.outage_secs))

    def _end_outage(self, link: WatchedLink, suspect: _Suspect) -> None:
        suspect.outage = None
        if link.is_unreachable:
            link.release_messages()
            link.run.end_outage(suspect.member)
            self._check_backlog(link, suspect.member, 0)

    def _check_backlog(self, link: WatchedLink, member: Member, elapsed_secs: float) -> None:
        status = sockets.read_tcp_status(link.peeker.transport)
        # The back-off alone can outlast the data that caused it.
        if status is None or not (status.is_backing_off and status.is_unanswered):
            self._end_backlog(link)
            return
        self._backlogged[link] = member
        link.run.outages.record_backlog(member, elapsed_secs)
        self._start_polling()

    def _end_backlog(self, link: WatchedLink) -> None:
        member = self._backlogged.pop(link, None)
        if member is not None:
            link.run.outages.end_backlog(member)


def _extend_timeout(link: WatchedLink) -> None:
    sockets.set_timeout(link.peeker.transport, compute_max_wait(link.run.settings.outage_secs))
