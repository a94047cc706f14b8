"""The rendezvous channel, which connects ranks to the rendezvous state machine."""

from __future__ import annotations

import socket
from typing import cast

from twisted.internet.interfaces import ITransport
from twisted.logger import Logger
from zope.interface import implementer

from flodl_tw.channels.framed import FramedProtocol
from flodl_tw.controller.controller import Controller
from flodl_tw.core.close_reasons import DropReason
from flodl_tw.core.errors import WireError
from flodl_tw.core.membership.constraints import VERSION_CONSTRAINT
from flodl_tw.core.membership.window_policy import Phase
from flodl_tw.core.run.rendezvous import Close, Complete, Effect, Fail, Rendezvous, Send, StartTimer, Timer
from flodl_tw.core.run.round import Round
from flodl_tw.core.run.run import Run
from flodl_tw.core.wire.framing import Frame, FrameKind
from flodl_tw.core.wire.messages import RendezvousHello, Uid, decode_rendezvous, encode_rendezvous
from flodl_tw.mux.interfaces import IChannelContext, IChannelFactory
from flodl_tw.mux.peeker import Peeker
from flodl_tw.util.timers import DeadlineQueue, PendingCall, after

_log = Logger()


class RendezvousSession:
    """Performs the I/O that one round's ``Rendezvous`` state machine requests, and runs its timer."""

    def __init__(self, mux: IChannelContext, run: Run, round_: Round) -> None:
        world = round_.world
        self.run = run
        self.round = round_
        self.salt = world.salt
        self.version = cast(int, run.ledger.expected(VERSION_CONSTRAINT))
        self.rendezvous = Rendezvous(world.assignments, socket.gethostname())
        self._clock = mux.clock
        self._seconds = {Timer.QUIET: mux.limits.rendezvous_quiet, Timer.UID: mux.limits.rendezvous_talk}
        self._timer: PendingCall | None = None
        self._peers: set[RendezvousProtocol] = set()
        round_.add_cleanup(self.close)

    def close(self) -> None:
        """Stop the rendezvous and close its connections."""
        self.rendezvous.close()
        self._stop_timer()
        for peer in list(self._peers):
            peer.close()

    def apply(self, effects: list[Effect]) -> None:
        for effect in effects:
            match effect:
                case Send(peer, message):
                    cast(RendezvousProtocol, peer).send(encode_rendezvous(self.salt, self.version, message))
                case Close(peer, reason):
                    cast(RendezvousProtocol, peer).close(reason)
                case StartTimer(timer):
                    self._stop_timer()
                    self._timer = after(self._clock, self._seconds[timer], self._timed_out)
                case Fail(reason, can_restart):
                    self._stop_timer()
                    self.run.rendezvous_failed(self.round, reason, can_restart=can_restart)
                case Complete():
                    self._stop_timer()
                    _log.info("rendezvous complete: every rank has the NCCL unique ID")

    def add_peer(self, peer: RendezvousProtocol) -> None:
        self._peers.add(peer)

    def remove_peer(self, peer: RendezvousProtocol) -> None:
        self._peers.discard(peer)
        self.apply(self.rendezvous.peer_closed(peer))

    def _stop_timer(self) -> None:
        if self._timer is not None:
            self._timer.cancel()

    def _timed_out(self) -> None:
        self.apply(self.rendezvous.timed_out())


@implementer(IChannelFactory)
class RendezvousFactory:
    def __init__(self, mux: IChannelContext, controller: Controller) -> None:
        self._mux = mux
        self._controller = controller
        self._session: RendezvousSession | None = None
        self.hellos: DeadlineQueue[FramedProtocol] = mux.create_deadline_queue(
            mux.limits.rendezvous_talk, FramedProtocol.hello_timed_out
        )

    def buildProtocol(self, peeker: Peeker) -> RendezvousProtocol:
        return RendezvousProtocol(self, peeker, self._current_session())

    def _current_session(self) -> RendezvousSession | None:
        run = self._controller.run
        if run.round is None or run.phase not in (Phase.FORMING, Phase.TRAINING):
            self._session = None
            return None
        if self._session is None or self._session.round is not run.round:
            self._session = RendezvousSession(self._mux, run, run.round)
        return self._session


class RendezvousProtocol(FramedProtocol):
    """One rank's connection, bound to the world that was current when it connected."""

    __slots__ = ("_session",)

    def __init__(self, factory: RendezvousFactory, peeker: Peeker, session: RendezvousSession | None) -> None:
        super().__init__(peeker, factory.hellos, "Hello at the rendezvous")
        self._session = session

    def makeConnection(self, transport: ITransport) -> None:
        if self._session is None:
            self.refuse(DropReason.RENDEZVOUS_EARLY, "a rank connected, but no world is forming or training")
        else:
            self._session.add_peer(self)

    def send(self, data: bytes) -> None:
        self.peeker.transport.write(data)

    def close(self, reason: str | None = None) -> None:
        """Flush and close, logging ``reason`` if there is one."""
        if reason is not None:
            self.peeker.log_drop(DropReason.RENDEZVOUS_REFUSED, reason)
        self.finish()

    def frame_received(self, frame: Frame) -> None:
        session = self._session
        assert session is not None
        if not frame.verifies(session.salt):
            raise WireError("the frame was not signed with this world's salt; it may be from an earlier run")
        if frame.version != session.version or frame.kind is not FrameKind.RENDEZVOUS:
            received = f"a {frame.kind.name.lower()} frame of version {frame.version}"
            raise WireError(f"expected a rendezvous frame of version {session.version}, got {received}")
        message = decode_rendezvous(frame.payload)
        if not self.is_identified and isinstance(message, RendezvousHello):
            self.mark_identified()
            session.apply(session.rendezvous.handle_hello(self, message))
        elif self.is_identified and isinstance(message, Uid):
            session.apply(session.rendezvous.handle_uid(self, message))
        else:
            raise WireError(f"unexpected {type(message).__name__} message")

    def protocol_error(self, reason: str) -> None:
        if self.is_identified and self._session is not None:
            self._session.apply(self._session.rendezvous.protocol_error(self, f"at the rendezvous: {reason}"))
        else:
            self.close(f"at the rendezvous: {reason}")

    def peer_disconnected(self, *, lost: bool) -> None:
        if self._session is not None:
            self._session.remove_peer(self)
