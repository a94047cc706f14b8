"""Tracks a fixed set of hosts, such as the tasks of a Slurm step, so that a run waits only for those that can join."""

from __future__ import annotations

from typing import Final

from flodl_tw.core.formatting import join_truncated
from flodl_tw.core.membership.constraints import Offer
from flodl_tw.core.membership.ledger import Ledger
from flodl_tw.core.sanitize import quote_name
from flodl_tw.core.wire.refusals import Refusal, RefusalCode

MAX_LISTED: Final = 4


class ExpectedHosts:
    """The ``count`` hosts of the job ``run_id``, none of which is restarted or replaced. 0 means an open set."""

    def __init__(self, count: int, run_id: str | None) -> None:
        self._count, self._run_id = count, run_id
        self._arrived: dict[str, Refusal | None] = {}

    @property
    def missing(self) -> int:
        """The number of hosts that have been neither admitted nor finally refused."""
        return self._count - len(self._arrived)

    @property
    def is_complete(self) -> bool:
        return bool(self._count) and not self.missing

    def is_awaited(self, offer: Offer) -> bool:
        return bool(self.missing) and offer.hello.run_id == self._run_id and offer.hello.host not in self._arrived

    def record(self, offer: Offer, refusal: Refusal | None = None) -> None:
        """Record a host's admission or refusal, unless the host will try again."""
        is_final = refusal is None or refusal.code is RefusalCode.UNHEALTHY or not refusal.code.retry
        if is_final and self.is_awaited(offer):
            self._arrived[offer.hello.host] = refusal

    def describe_absent(self, ledger: Ledger) -> str:
        """List the hosts that are not in the world, with the reason for each."""
        parts = []
        for host, refusal in self._arrived.items():
            if (member := ledger.member(host)) is None:
                parts.append(f"{quote_name(host)} " + (f"was refused ({refusal.problem})" if refusal else "has left"))
            elif member in ledger.spares:
                parts.append(f"{quote_name(host)} is quarantined or does not fit")
        return join_truncated(parts, MAX_LISTED) or "check --nnodes and --rank-multiple"
