"""Records the grace period of a round's planned stop, and the hosts that may be using it."""

from __future__ import annotations

from dataclasses import dataclass, field

from flodl_tw.core.membership.ledger import Member
from flodl_tw.core.wire.extensions import STOP_GRACE
from flodl_tw.core.wire.grace import GraceGranted


@dataclass(slots=True)
class Grants:
    """One round's grants. ``GracePolicy`` is the only writer."""

    latest: GraceGranted | None = None
    """None unless a planned stop has begun."""
    requested: GraceGranted | None = None
    """The grant for a restart that the operator has asked for, until the round ends."""
    unsent: dict[Member, None] = field(default_factory=dict)
    """The hosts that get the latest grant once they respond again."""
    periods: dict[Member, float] = field(default_factory=dict)
    """The longest period that each host has been granted."""
    longest_secs: float = 0.0
    """The longest of those periods."""
    notified: set[Member] = field(default_factory=set)
    """The hosts that have been sent any grant, and so stay connected after an Abort."""
    slow_ranks: dict[Member, tuple[int, ...]] = field(default_factory=dict)
    """The ranks that each host has reported as still stopping."""
    slow_until: float = 0.0
    """When the last of those ranks will be killed."""

    def get_max_grace(self, member: Member) -> float:
        """Return the longest period that the host may be using. It may have missed a grant that shortened it."""
        return max(member.offer.options.stop_grace or 0, self.periods.get(member, 0))

    def get_grace(self, member: Member) -> float:
        """Return the period of a host that has received every grant."""
        if self.latest is not None and applies_to(self.latest, member):
            return self.latest.secs
        own = member.offer.options.stop_grace
        return STOP_GRACE if own is None else own


def applies_to(grant: GraceGranted, member: Member) -> bool:
    options = member.offer.options
    return options.is_extended and (grant.is_explicit or options.has_default_grace)
