"""Delays the next round after a suspect has failed again, so that it does not use up the restarts."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

from flodl_tw.core.run import events
from flodl_tw.core.run.join_window import JoinWindow
from flodl_tw.core.run.round import Round
from flodl_tw.core.run.state import FailureHistory

TRIAL_SECS: Final = 600
"""If a suspect fails this soon after it has returned, the job waits for a replacement."""
MAX_WAIT_SECS: Final = 1800
"""A join timeout can be days long, but a guess must not keep a whole world idle for that long."""


@dataclass(eq=False)
class ReplacementWait:
    """Pauses the join window, once for each suspect. Its state is in ``history``, which survives a failover.

    The suspect is not quarantined meanwhile, and the window's timeouts start after the wait. If no replacement joins,
    the run therefore continues exactly as it would have without the wait.
    """

    history: FailureHistory
    window: JoinWindow
    publish: Callable[[events.RunEvent], None]

    def record_return(self, host: str) -> None:
        """Note that a suspect has been released because no world could form without it."""
        self.history.returned_at[host] = self.window.age

    def start_if_needed(self, host: str, last: Round) -> None:
        """Wait for a host to replace the one that caused the failure of ``last``, if that one has just returned."""
        history = self.history
        now = self.window.age
        is_on_trial = host in history.returned_at and now < history.returned_at[host] + TRIAL_SECS
        if not is_on_trial or host in history.waited_for or not self._is_useful(host, last):
            return
        # If an elastic world has grown since, the hosts that were away are already in it.
        if self.window.has_quorum(member for member in self.window.ledger.world() if member.host != host):
            return
        history.waited_for.append(host)
        history.host_to_replace = host
        history.wait_ends_at = now + self._max_secs
        self.publish(events.ReplacementAwaited(host, self._max_secs))

    def update(self, last: Round) -> None:
        """Keep the join window paused, or end the wait if its time is up or its reason has gone."""
        history = self.history
        if history.host_to_replace is None:
            return
        now = self.window.age
        # After a failover, this controller can have another clock and a shorter timeout.
        history.wait_ends_at = min(history.wait_ends_at, now + self._max_secs)
        # A spare that has joined is counted only once the ranks have stopped.
        is_useful = self._is_useful(history.host_to_replace, last) or bool(self.window.barrier.stopping)
        if now < history.wait_ends_at and is_useful:
            self.window.pause(history.wait_ends_at - now, history.host_to_replace)
        else:
            self.end()

    def end(self) -> None:
        self.history.host_to_replace = None
        self.window.resume()

    def undo(self) -> None:
        """End the wait as if it had never started, because late evidence has cleared the host."""
        if self.history.host_to_replace in self.history.waited_for:
            self.history.waited_for.remove(self.history.host_to_replace)
        self.end()

    @property
    def _max_secs(self) -> float:
        return min(self.window.configured_cap_secs / 2, MAX_WAIT_SECS)

    def is_suspect(self, host: str, last: Round) -> bool:
        """Return whether the host would train again and has no proven fault."""
        window = self.window
        member = window.ledger.member(host)
        # A host that has joined again under this name may already be the replacement.
        if member is None or member not in last.members or not window.select_eligible([member]):
            return False
        # A host with a proven fault would not return if its replacement left again.
        return last.first_failure is not None and not last.first_failure.needs_repair

    def _is_useful(self, host: str, last: Round) -> bool:
        """Return whether another host could still take the suspect's place."""
        window = self.window
        # torchrun's agents have a join timeout of their own, which the wait could exceed.
        if window.torchrun.members or not self.is_suspect(host, last):
            return False
        # With --nnodes, an open window admits further hosts, even if a running round does not.
        has_spare_places = bool(window.rounds.spare_ranks or window.torchrun.max_hosts)
        can_grow = last.world.world_size < (window.rounds.max_ranks or 0)
        can_arrive = window.can_host_arrive() and not window.expected.is_complete
        return can_arrive and (has_spare_places or can_grow)
