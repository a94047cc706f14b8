"""A control link that survives the loss of its connection, if the controller has ``--resume-timeout``.

The tests are in ``tests/unit/controller/failover``.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from typing import Final

from twisted.internet import defer
from twisted.internet.defer import CancelledError, Deferred
from twisted.internet.interfaces import ITCPTransport
from twisted.internet.protocol import Protocol, connectionDone
from twisted.internet.task import deferLater
from twisted.python.failure import Failure

from flodl_tw.agent.control.lease import RankLease
from flodl_tw.agent.control.link import JoinLink
from flodl_tw.agent.workers.spawn import Guardian
from flodl_tw.core.errors import WireError
from flodl_tw.core.failover.client import ClientSession, Connection, RoundKind
from flodl_tw.core.wire.extensions import (
    CheckHost,
    ControllerFrame,
    Delivery,
    ExtensionFrame,
    Ready,
    RoundEnded,
    get_delivery,
)
from flodl_tw.core.wire.framing import FrameKind
from flodl_tw.core.wire.imports import Imports
from flodl_tw.core.wire.join_client import ControllerMessage
from flodl_tw.core.wire.messages import Abort, Accept, Hello, WorldFormed
from flodl_tw.core.wire.negotiation import DEFAULT_OPTIONS, JoinOptions
from flodl_tw.core.wire.notices import Notice
from flodl_tw.core.wire.requests import Request
from flodl_tw.core.wire.resume import (
    OUT_OF_CONTACT,
    Ack,
    Goodbye,
    Lease,
    LeaseExpired,
    Numbered,
    Renew,
    ResumeClient,
    derive_resume_key,
)
from flodl_tw.limits import HEARTBEAT_SECS, Limits
from flodl_tw.net.connector import ConnectFailedError, Connector
from flodl_tw.net.factory import QuietFactory
from flodl_tw.util.timers import PendingCall, after

RECONNECT_SECS: Final = 1.0
"""Average delay between attempts."""
RENEWALS_PER_LEASE: Final = 12
GOODBYE_SECS: Final = 3.0
"""Timeout for sending Goodbye if no result is pending. Without it, the controller waits for the lease to expire."""


class ResumableLink(JoinLink):
    """Reconnects, resends unacknowledged frames and drops duplicate messages, so that the agent sees one connection.

    If the controller is unreachable for ``--resume-timeout`` while ranks run, the agent receives RoundEnded.

    Its conditions read the state of three owners:

        ``self._session``  ``ClientSession``: whether it is connected, and which round the controller has started or
                           ended. Its docstring lists the transitions.
        ``self._lease``    ``RankLease``: whether ranks may run. A lease that expires ends the round on this host only,
                           and the session's round stays open until the controller ends it too.
        ``JoinLink``       What the agent has seen and done: ``ended``, ``can_rejoin``, ``_fault`` and ``_ready_round``.
    """

    def __init__(
        self, connector: Connector, guardian: Guardian, limits: Limits, hello: Hello, token: bytes | None, grace: float
    ) -> None:
        super().__init__(connector.reactor, limits, hello, token)
        self._connector = connector
        self._log = connector.log
        self._grace = grace
        self._lease = RankLease(self._clock, guardian, self._handle_expiry)
        self._session = ClientSession()
        self._renewal: PendingCall | None = None
        self._reconnecting: Deferred[None] | None = None

    @property
    def has_lease(self) -> bool:
        return self._lease.is_held

    # Sending

    def send_hello(self, options: JoinOptions = DEFAULT_OPTIONS) -> None:
        super().send_hello(replace(options, lease_grace=self._grace))

    def has_lost_lease(self) -> bool:
        """Expire the lease if it is overdue, since its timer may not have run yet. Return whether it has expired."""
        self._lease.check()
        return self._lease.has_expired

    def send_extension(self, message: ExtensionFrame) -> None:
        ends_this_round = isinstance(message, Ready) and message.round == self._session.round
        if ends_this_round and self._session.has_open_round:
            # The lease expired. Ready is sent when the controller ends the round too.
            return
        super().send_extension(message)

    def start_heartbeats(self) -> None:
        if self._session.connection is Connection.PLAIN:
            super().start_heartbeats()

    def _send(self, kind: FrameKind, encode: Callable[[], bytes]) -> None:
        if self._session.connection is not Connection.PLAIN and Delivery.RESENT in get_delivery(kind):
            self._transmit(self._session.enqueue(encode))
        elif self._session.connection is not Connection.RECONNECTING:
            super()._send(kind, encode)

    def _transmit(self, number: int) -> None:
        if self._session.connection is Connection.CONNECTED:
            self.transport.write(self.talk.encode_extension(Numbered(number)) + self._session.unacknowledged[number]())

    def _renew(self) -> None:
        self._renewal = after(self._clock, min(HEARTBEAT_SECS, self._lease.secs / RENEWALS_PER_LEASE), self._renew)
        self._lease.check()
        if self._session.count_renewal():
            self._drop_connection()
        self.send_extension(Renew(self._lease.timestamp()))

    # Receiving

    def _handle_message(self, message: ControllerMessage) -> None:
        if isinstance(message, Accept) and self.talk.controller_options.resume_secs:
            self._session.open(derive_resume_key(self.talk.join_key))
            self._lease.secs = self.talk.controller_options.resume_secs
            self._renew()
        state = self._session.connection
        if state is Connection.PLAIN or (state is Connection.CONNECTED and self._update_session(message)):
            super()._handle_message(message)

    def _update_session(self, message: ControllerMessage) -> bool:
        """Update the session from a controller message, and return whether the agent should receive the message."""
        match message:
            case Ack():
                self._handle_ack(message)
            case Lease():
                self._session.store_terms(message)
            case WorldFormed():
                return self._start_round()
            case RoundEnded() if self._session.is_resumable:
                return self._end_round(message.round)
            case Abort():
                self.can_rejoin = message.reason.startswith(OUT_OF_CONTACT)
                return self._session.abort()
            case ControllerFrame() if not isinstance(message, CheckHost | Request | Notice | Imports):
                # The lease may have ended the round here before the controller knew.
                return self._session.round_kind is not RoundKind.NONE
            case _:
                return True
        return False

    def _handle_ack(self, ack: Ack) -> None:
        self._session.acknowledge(ack)
        self._lease.renew(ack.sent_at)
        if self._session.is_closing and not self._session.unacknowledged:
            self._end()

    def _start_round(self) -> bool:
        """Handle WorldFormed, and return whether the agent should start the ranks."""
        session = self._session
        terms = session.take_terms()
        if terms is None:
            session.start_plain_round()
            return True
        if not session.is_new_round(terms.round):
            return False
        if terms.secs != self._lease.secs and self._renewal is not None:
            # The pending renewal could be too late for a shorter lease.
            self._lease.secs = terms.secs
            self._renewal.cancel()
            self._renew()
        if self._lease.secs_left < terms.secs / 2:
            # The assignment may be stale. Resuming renews the lease, and a valid assignment is sent again.
            self._drop_connection()
            return False
        session.start_round(terms.round)
        self._lease.acquire()
        return True

    def _end_round(self, number: int) -> bool:
        """Handle RoundEnded, and return whether the agent has yet to stop the ranks."""
        is_new = self._session.end_round(number)
        if not is_new:
            return False
        has_missed_round = number > self._session.round
        # After the lease expired, the agent stopped the ranks, and send_extension withheld its Ready.
        has_withheld_ready = self._ready_round == number
        if has_missed_round or has_withheld_ready:
            self.send_extension(Ready(number))
        has_ranks = self._session.round_kind is RoundKind.RESUMABLE
        # If the lease has expired, _handle_expiry has already told the agent.
        return has_ranks and not self._lease.has_expired

    def _handle_expiry(self) -> None:
        if self._session.has_open_round:
            self.send_extension(LeaseExpired())
            reason = f"no contact with the controller for {self._lease.secs} s"
            self._dispatch(RoundEnded(self._session.round, reason, None))

    # Reconnecting

    def connectionLost(self, reason: Failure = connectionDone) -> None:
        session = self._session
        has_nothing_to_report = session.is_aborted and session.round < 0
        # Decide first, because disconnect() makes a plain connection look like a session.
        can_resume = session.is_resumable and not has_nothing_to_report
        session.disconnect()
        if self.ended or not can_resume:
            self._end(reason)
            return
        self._fault = None
        session.discard_terms()
        left = f"; the ranks keep running for up to {max(0, self._lease.secs_left):.0f} s" if self.has_lease else ""
        if not session.is_aborted:
            self._log(f"the control connection ended; reconnecting{left}")
        self._reconnecting = Deferred.fromCoroutine(self._reconnect(session.key, reason))

    async def _reconnect(self, key: bytes, reason: Failure) -> None:
        deadline = self._clock.seconds() + self._lease.secs + self.talk.controller_options.reconnect_secs
        with suppress(CancelledError):
            await deferLater(self._clock, RECONNECT_SECS * self._connector.jitter() / 2)
            while not await self._try_to_resume(client := ResumeClient(self.talk, key)):
                is_hopeless = client.is_refused or self._clock.seconds() >= deadline
                # While the agent holds a lease, only its expiry may stop the ranks.
                if is_hopeless and not self.has_lease:
                    self.can_rejoin |= client.is_refused and not self._session.is_aborted
                    self._reconnecting = None
                    self._end(reason)
                    return
                await deferLater(self._clock, RECONNECT_SECS * (0.5 + self._connector.jitter()))

    async def _try_to_resume(self, client: ResumeClient) -> bool:
        try:
            connection = await self._connector.connect_once(QuietFactory(Reconnection))
        except ConnectFailedError:
            return False
        try:
            reply = connection.resume(client, self._session.epoch, self._lease.timestamp())
            messages = await reply.addTimeout(self._limits.connect, self._clock)
            if not messages or not isinstance(messages[0], Ack) or messages[0].epoch < self._session.epoch:
                return False
            connection.successor = self
        except defer.TimeoutError:
            return False
        finally:
            if connection.successor is None:
                connection.transport.abortConnection()
        self.talk = client
        self._session.resume()
        self._reconnecting = None
        self.makeConnection(connection.transport)
        self._log("the control connection has resumed")
        for number in self._session.unacknowledged:
            self._transmit(number)
        for message in messages:
            self._handle_message(message)
        return True

    def _drop_connection(self) -> None:
        if self._session.connection is Connection.CONNECTED:
            self._session.disconnect()
            self.transport.abortConnection()

    # Closing

    def release_lease(self) -> None:
        self._lease.release()

    def release_ranks(self) -> None:
        self._session.leave_round()
        self._lease.release()

    def close(self) -> None:
        """Close the connection. Keep a resumable session, so that the agent can still report that its ranks exited."""
        if not self._session.is_resumable:
            self._session.abandon()
            super().close()
        elif self._fault is not None:
            self._drop_connection()

    async def shut_down(self, *, is_urgent: bool) -> None:
        self.release_ranks()
        if self._session.connection is Connection.PLAIN or self.ended:
            await super().shut_down(is_urgent=is_urgent)
            return
        self._session.start_closing()
        self.send_extension(Goodbye())
        has_result = self._session.has_open_round and not is_urgent
        secs = self._lease.secs + self.talk.controller_options.reconnect_secs if has_result else GOODBYE_SECS
        timeout = after(self._clock, secs, self._end)
        try:
            await self.gone
        finally:
            timeout.cancel()
            self._end()

    def _end(self, reason: Failure = connectionDone) -> None:
        if self.ended:
            return
        for pending in (self._renewal, self._reconnecting):
            if pending is not None:
                pending.cancel()
        self._drop_connection()
        super().connectionLost(reason)


class Reconnection(Protocol):
    """Reconnects to the controller, then hands the connection to ``successor``, the agent's existing protocol."""

    transport: ITCPTransport
    successor: Protocol | None = None
    _handshake: tuple[ResumeClient, Deferred[list[ControllerMessage]]] | None = None

    def resume(self, client: ResumeClient, epoch: int, timestamp: int) -> Deferred[list[ControllerMessage]]:
        """Request to resume the session. Fire with the controller's replies, or an empty list on failure."""
        reply: Deferred[list[ControllerMessage]] = Deferred()
        self._handshake = client, reply
        self.transport.write(client.resume(epoch, timestamp))
        return reply

    def dataReceived(self, data: bytes) -> None:
        if self.successor is not None:
            self.successor.dataReceived(data)
        elif self._handshake is not None:
            client = self._handshake[0]
            try:
                messages = client.feed(data)
            except WireError:
                self._finish([])
                return
            if proof := client.take_output():
                self.transport.write(proof)
            if messages:
                self._finish(messages)

    def connectionLost(self, reason: Failure = connectionDone) -> None:
        if self.successor is not None:
            self.successor.connectionLost(reason)
        self._finish([])

    def _finish(self, messages: list[ControllerMessage]) -> None:
        handshake, self._handshake = self._handshake, None
        if handshake is not None:
            handshake[1].callback(messages)
