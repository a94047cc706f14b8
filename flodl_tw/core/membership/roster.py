"""Applies a cluster file's ``ranks`` and ``local_devices`` to the hosts that join."""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from functools import cached_property
from typing import NamedTuple

from flodl_tw.core.membership.ledger import Ledger, Member
from flodl_tw.core.membership.window_policy import WindowSettings


class ListedHost(NamedTuple):
    """A worker in the cluster file. ``devices`` is None for ``all``."""

    ranks: tuple[int, ...] = ()
    devices: tuple[int, ...] | None = None


@dataclass(frozen=True)
class RosterLayout:
    """The cluster file's hosts by name.

    ``derived`` names the options (``min-rank-start``, ``target-ranks``) that defaulted to the file's total rank count.
    """

    hosts: Mapping[str, ListedHost] = field(default_factory=dict)
    derived: frozenset[str] = frozenset()

    @cached_property
    def _names(self) -> dict[str, str]:
        return {name.lower(): name for name in self.hosts}

    def resolve(self, host: str) -> str:
        """Return the roster's spelling of a host name. An exact match takes precedence."""
        return host if host in self.hosts else self._names.get(host.lower(), host)

    def _find(self, member: Member) -> ListedHost:
        return self.hosts.get(self.resolve(member.host), ListedHost())

    def sort(self, ledger: Ledger) -> None:
        """Order the members by their listed ranks. Unlisted hosts follow, in their current order."""
        if any(host.ranks for host in self.hosts.values()):
            ledger.arrange(sorted(ledger.world(), key=lambda member: min(self._find(member).ranks, default=math.inf)))

    def find_mismatch(self, member: Member) -> tuple[int, ...] | None:
        """Return the member's listed devices if it offers different ones."""
        listed = self._find(member).devices if self.hosts else None
        return listed if listed and set(listed) != set(member.offer.hello.local_devices) else None

    def count_surplus(self, member: Member) -> int:
        """Return how many more ranks the member has than the roster lists for it."""
        host = self._find(member)
        listed = host.ranks or host.devices
        return max(0, member.size - len(listed)) if listed else 0

    def shift_goal(self, settings: WindowSettings, surplus: int) -> WindowSettings:
        """Add ``surplus`` ranks to the quorum and the target, if they defaulted to the cluster file's rank count.

        This keeps one host's extra devices from making up for a missing host.
        """
        if "min-rank-start" in self.derived:
            settings = replace(settings, min_rank_start=settings.min_rank_start + surplus)
        if "target-ranks" in self.derived and settings.target_ranks is not None:
            settings = replace(settings, target_ranks=settings.target_ranks + surplus)
        return settings
