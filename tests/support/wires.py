"""An in-memory connection between a JoinLink and a ClockedController."""

from __future__ import annotations

from collections.abc import Sequence

from twisted.internet.error import ConnectionDone

from flodl_tw.agent.control.link import JoinLink
from flodl_tw.testing import ClockedController, FakeDial
from tests.unit.agent.links import LinkTransport


class Wire:
    def __init__(self, harness: ClockedController, link: JoinLink) -> None:
        self.link = link
        self.far: FakeDial = harness.dial()
        self.near = LinkTransport(harness.clock, None)
        self.near.protocol = link
        link.makeConnection(self.near)

    def pump(self) -> bool:
        """Deliver pending data and closes in both directions. Return whether there were any."""
        sent = self.near.value()
        self.near.clear()
        self.far.send(sent)
        if self.near.lost and not self.far.closed:
            self.far.hang_up()
            return True
        received = self.far.received()
        if not self.near.lost:
            self.link.dataReceived(received)
            if self.far.closed:
                self.near.lose(ConnectionDone())
                return True
        return bool(sent or received)


def pump(harness: ClockedController, wires: Sequence[Wire]) -> None:
    """Deliver everything in flight without advancing the clock."""
    harness.turn()
    while sum(wire.pump() for wire in list(wires)):
        harness.turn()
