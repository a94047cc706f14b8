"""Has each promoted spare check itself again before the world forms, because it may have waited for days.

The check runs while the other hosts stop their ranks, and the next world waits for it even beyond
``--max-join-timeout``. If the spare fails or does not reply in time, the next one is checked, without another restart.
"""

from __future__ import annotations

from collections.abc import Iterable

from flodl_tw.core.membership.ledger import Ledger, Member
from flodl_tw.core.run.barrier import Barrier
from flodl_tw.core.run.control_links import ControlLinks
from flodl_tw.core.wire.extensions import CheckHost


class SpareChecks:
    """The checks of one join window. A spare that fails its check leaves, as any unhealthy host does."""

    def __init__(self, ledger: Ledger, barrier: Barrier, links: ControlLinks) -> None:
        self._ledger = ledger
        self._barrier = barrier
        self._links = links
        self._unchecked: dict[Member, None] = {}
        self._request = CheckHost(0)

    def reset(self, number: int, spares: Iterable[Member]) -> None:
        """Start the join window of round ``number``. A host that joins from now on has just checked itself."""
        self._request = CheckHost(number)
        self._unchecked = dict.fromkeys(member for member in spares if member.offer.options.is_extended)

    def update(self) -> None:
        """Ask the spares that have entered the world, and stop waiting for those that have left it again."""
        for member in self._unchecked:
            if member in self._ledger.spares:
                self._barrier.end_check(member)
            elif member not in self._barrier.checking:
                self._ask(member)

    def repeat(self, member: Member) -> None:
        """Ask a host again that may have missed the request, and give it its full time."""
        if member in self._barrier.checking:
            self._ask(member)

    def record_reply(self, member: Member, number: int) -> None:
        if number == self._request.round:
            self.forget(member)

    def forget(self, member: Member) -> bool:
        """Require no check of the host. Return whether the next world was waiting for one."""
        self._unchecked.pop(member, None)
        return self._barrier.end_check(member)

    def _ask(self, member: Member) -> None:
        self._barrier.expect_check(member, member.offer.options.ready_secs or 0)
        self._links.send(member, self._request)
