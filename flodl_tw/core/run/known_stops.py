"""Records when the ranks of a round's stopping hosts will be gone. Such ranks do not pause during an outage."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from math import inf
from typing import Final

from flodl_tw.core.membership.ledger import Member
from flodl_tw.core.outage import CONTACT_GAP_SECS, Outage
from flodl_tw.core.run.barrier import FENCE_MARGIN_SECS
from flodl_tw.core.wire.features import Feature

MAX_ANNOUNCEMENTS: Final = 2
"""The number of Stopping frames that an agent sends in one round."""


class KnownStops:
    """The stops of one round. ``seconds`` is a monotonic clock, and each deadline includes the fence's margin."""

    def __init__(self, seconds: Callable[[], float]) -> None:
        self.departed: set[Member] = set()
        """The hosts that have announced their departure, including those that have since disconnected."""
        self.deadlines: dict[Member, float] = {}
        """The time by which the ranks are gone, for each host that has said that it is stopping them."""
        self._seconds = seconds
        self._announcements: Counter[Member] = Counter()
        self._later_outages: dict[Member, Outage] = {}

    def record_stop(self, member: Member, grace: float) -> bool:
        """Record a Stopping frame, and return whether to acknowledge it."""
        self.deadlines[member] = self._seconds() + grace + FENCE_MARGIN_SECS
        self._announcements[member] += 1
        # A host that floods the controller must not make it buffer replies.
        return member in self.departed and self._announcements[member] <= MAX_ANNOUNCEMENTS

    def record_departure(self, member: Member) -> None:
        """Record a Departing frame. No Stopping follows if the agent is older, or is already stopping its ranks."""
        self.departed.add(member)
        if member.offer.options.survives_outages:
            self.deadlines.setdefault(member, self._seconds() + get_grace(member) + FENCE_MARGIN_SECS)

    def record_later_outage(self, member: Member, outage: Outage) -> None:
        """Record an outage that was noticed only after the host had been sent RoundEnded."""
        if Feature.KNOWN_STOPS in member.offer.options.features:
            self._later_outages[member] = outage

    def find_presumed_deadline(self, member: Member) -> float:
        """Return the time by which the ranks are gone if RoundEnded has arrived, but its reply was lost.

        An agent lets such ranks run only if it has not yet missed the acknowledgment of a heartbeat.
        """
        outage = self._later_outages.get(member)
        return -inf if outage is None else outage.heard_at + CONTACT_GAP_SECS + get_grace(member) + FENCE_MARGIN_SECS


def get_grace(member: Member) -> float:
    return member.offer.options.stop_grace or 0
