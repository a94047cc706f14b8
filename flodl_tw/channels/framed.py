"""Frame parsing and the hello deadline, shared by the join and rendezvous channels."""

from __future__ import annotations

from abc import ABC, abstractmethod

from twisted.internet.error import ConnectionDone
from twisted.internet.protocol import Protocol, connectionDone
from twisted.python.failure import Failure
from zope.interface import implementer

from flodl_tw.core.close_reasons import DropReason
from flodl_tw.core.errors import ViolationError, WireError
from flodl_tw.core.wire.framing import MAGIC_BYTES, MAX_LATER_BYTES, Frame, FrameReader
from flodl_tw.mux.interfaces import IChannel
from flodl_tw.mux.peeker import Peeker
from flodl_tw.net.transports import UncleanEof
from flodl_tw.util.timers import DeadlineQueue


@implementer(IChannel)
class FramedProtocol(Protocol, ABC):
    """A connection that exchanges control frames. Input is ignored once it has ended.

    ``hellos`` times out connections that do not send their first message, which ``expected`` names in the log.
    """

    # Listing the attributes that Protocol sets avoids an instance dictionary for each host.
    __slots__ = ("_expected", "_hellos", "_reader", "connected", "ended", "is_identified", "peeker", "transport")

    def __init__(self, peeker: Peeker, hellos: DeadlineQueue[FramedProtocol], expected: str) -> None:
        self.connected = 0
        self.transport = None
        self.peeker = peeker
        self.ended = False
        self.is_identified = False
        self._hellos = hellos
        self._expected = expected
        self._reader: FrameReader | None = None

    @abstractmethod
    def frame_received(self, frame: Frame) -> None:
        """Handle a complete frame. Raise WireError or ViolationError to reject it."""

    @abstractmethod
    def protocol_error(self, reason: str) -> None:
        """Handle a protocol error, described by the human-readable ``reason``."""

    @abstractmethod
    def peer_disconnected(self, *, lost: bool) -> None:
        """Handle EOF, or an unclean disconnect if ``lost``. May be called twice, and after ``finish``."""

    def dataReceived(self, data: bytes) -> None:
        if self.ended:
            return
        if self._reader is None:
            # The first chunk starts with the channel's magic.
            self._reader = FrameReader()
            data = data[MAGIC_BYTES:]
        reader = self._reader
        reader.feed(data)
        try:
            while not self.ended and (frame := reader.next_frame()) is not None:
                self.frame_received(frame)
        except (WireError, ViolationError) as error:
            self.protocol_error(str(error))
        if not self.ended and not self.is_identified and self not in self._hellos:
            # Start the deadline lazily, because most hellos arrive complete in the first chunk.
            self._hellos.start(self)

    def readConnectionLost(self) -> None:
        """Close on EOF, because framed channels do not use half-close."""
        self._handle_disconnect(lost=False)
        self.peeker.close()

    def connectionLost(self, reason: Failure = connectionDone) -> None:
        # TLS has no half-close, so its clean shutdown also arrives here.
        self._handle_disconnect(lost=not reason.check(ConnectionDone, UncleanEof))

    def mark_identified(self) -> None:
        """Mark the handshake as complete: cancel its timeout and apply the smaller size limit of later frames."""
        self.is_identified = True
        self._hellos.stop(self)
        self.peeker.mark_identified()
        if self._reader is not None:
            self._reader.max_payload = MAX_LATER_BYTES

    def finish(self) -> None:
        """Ignore further input, then flush and close."""
        self.ended = True
        self._hellos.stop(self)
        self.peeker.close()

    def refuse(self, code: DropReason, reason: str) -> None:
        """Log the reason and reset the connection."""
        self.ended = True
        self._hellos.stop(self)
        self.peeker.drop(code, reason)

    def hello_timed_out(self) -> None:
        self.refuse(DropReason.HELLO_DEADLINE, f"no complete {self._expected} within {self._hellos.seconds:g} s")

    def _handle_disconnect(self, *, lost: bool) -> None:
        had_ended, self.ended = self.ended, True
        self._hellos.stop(self)
        # The peer may never have sent a hello, but it must stop counting as an unidentified connection.
        self.peeker.mark_identified()
        if not had_ended and not self.is_identified:
            self.peeker.count_close(DropReason.CUT_OFF_HELLO)
        self.peer_disconnected(lost=lost)
