"""Reads the header (preamble) that identifies a tunneled connection, then routes the rest as a new connection."""

from __future__ import annotations

from twisted.internet.interfaces import ITransport
from twisted.python.failure import Failure
from zope.interface import implementer

from flodl_tw.controller.controller import Controller
from flodl_tw.core.close_reasons import DropReason
from flodl_tw.core.errors import WireError
from flodl_tw.core.store.world_store import WorldStore
from flodl_tw.core.wire.framing import MAGIC_BYTES, MAX_LATER_BYTES, Frame, FrameKind, FrameReader
from flodl_tw.core.wire.preamble import RankPreamble, TunnelPreamble, decode_preamble
from flodl_tw.mux.interfaces import IChannel, IChannelFactory
from flodl_tw.mux.peeker import Peeker


@implementer(IChannelFactory)
class PreambleFactory:
    def __init__(self, controller: Controller) -> None:
        self._controller = controller

    def buildProtocol(self, peeker: Peeker) -> PreambleProtocol:
        return PreambleProtocol(self, peeker)

    def apply_preamble(self, frame: Frame, peeker: Peeker) -> None:
        """Verify a tunneled connection's header and store its contents on ``peeker``, or raise WireError."""
        if frame.kind is not FrameKind.PREAMBLE:
            raise WireError(f"expected a preamble, got a {frame.kind.name.lower()} frame")
        preamble = decode_preamble(frame.payload)
        if isinstance(preamble, TunnelPreamble):
            peeker.tunnel_address = (preamble.host, preamble.port)
        else:
            peeker.authorized_store = self._authenticate(frame, preamble)

    def _authenticate(self, frame: Frame, preamble: RankPreamble) -> WorldStore:
        """Verify that an agent of the current round signed the tunnel's header, and return that round's store."""
        run = self._controller.run
        member = run.ledger.member(preamble.host)
        store = run.store
        link = None if member is None else run.links.get(member)
        if store is None or link is None or not link.verify_frame(frame):
            raise WireError("the preamble was not signed by an agent of this world")
        if preamble.round != run.rounds.number:
            raise WireError(f"the rank belongs to round {preamble.round}, but the current round is {run.rounds.number}")
        if not store.claim_nonce(preamble.nonce):
            raise WireError("the preamble was already used; this is probably a replay")
        return store


@implementer(IChannel)
class PreambleProtocol:
    def __init__(self, factory: PreambleFactory, peeker: Peeker) -> None:
        self._factory = factory
        self._peeker = peeker
        self._reader = FrameReader(MAX_LATER_BYTES)
        self._bytes_to_skip = MAGIC_BYTES

    def makeConnection(self, transport: ITransport) -> None:
        self._peeker.restart_deadline()

    def dataReceived(self, data: bytes) -> None:
        # The first chunk starts with the channel's magic.
        self._reader.feed(data[self._bytes_to_skip :])
        self._bytes_to_skip = 0
        try:
            frame = self._reader.next_frame()
            if frame is not None:
                self._factory.apply_preamble(frame, self._peeker)
                self._peeker.reroute(self._reader.rest())
        except WireError as error:
            self._peeker.drop(DropReason.STORE_REFUSED, f"on a tunnelled connection: {error}")

    def readConnectionLost(self) -> None:
        self._peeker.count_close(DropReason.CUT_OFF_HELLO)
        self._peeker.close()

    def connectionLost(self, reason: Failure) -> None:
        """Do nothing: there are no resources to release."""
