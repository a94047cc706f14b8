"""A control link that survives the loss of its connection, if the controller has ``--resume-timeout``."""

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

from flodl_tw.agent.connector import ConnectFailedError, Connector
from flodl_tw.agent.lease import RankLease
from flodl_tw.agent.link import JoinLink
from flodl_tw.agent.workers.spawn import Guardian
from flodl_tw.core.errors import WireError
from flodl_tw.core.wire.extensions import (
    CanRestart,
    Departing,
    ExtensionFrame,
    HangDeclared,
    LocateRanks,
    Ready,
    RoundEnded,
)
from flodl_tw.core.wire.join_client import ControllerMessage
from flodl_tw.core.wire.messages import Abort, Accept, Hello, WorldFormed
from flodl_tw.core.wire.negotiation import NO_OPTIONS, JoinOptions
from flodl_tw.core.wire.rank_errors import RankError
from flodl_tw.core.wire.resume import (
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
from flodl_tw.net.factory import QuietFactory
from flodl_tw.util.timers import PendingCall, after

RECONNECT_SECS: Final = 1.0
"""Average delay between attempts."""
RENEWALS_PER_LEASE: Final = 12
MAX_UNANSWERED_RENEWALS: Final = 4
GOODBYE_SECS: Final = 3.0
"""Timeout for sending Goodbye if no result is pending. Without it, the controller waits for the lease to expire."""


class ResumableLink(JoinLink):
    """Reconnects, resends unacknowledged frames and drops duplicate messages, so that the agent sees one connection.

    If the controller is unreachable for ``--resume-timeout`` while ranks run, the agent receives RoundEnded.
    """

    def __init__(
        self, connector: Connector, guardian: Guardian, limits: Limits, hello: Hello, token: bytes | None, grace: float
    ) -> None:
        super().__init__(connector.reactor, limits, hello, token)
        self._connector, self._log, self._grace = connector, connector.log, grace
        self._lease = RankLease(self._clock, guardian, self._handle_expiry)
        self._key: bytes | None = None
        """The resume key, or None if there is no session."""
        self._epoch = self._last_number = self._unanswered = 0
        self._unacknowledged: dict[int, Callable[[], bytes]] = {}
        """Functions that encode each frame, by sequence number. A resent frame needs the new connection's key."""
        self._terms: Lease | None = None
        self._round = self._ended_round = -1
        """The last round that started here under a lease, and the last one that the controller ended."""
        self._has_unleased_ranks = self._is_aborted = self._is_closing = False
        self._is_connected = True
        self._renewal: PendingCall | None = None
        self._reconnecting: Deferred[None] | None = None

    @property
    def has_lease(self) -> bool:
        return self._lease.is_held

    # Sending

    def send_hello(self, options: JoinOptions = NO_OPTIONS) -> None:
        super().send_hello(replace(options, lease_grace=self._grace))

    def report_exit(self, rank: int, code: int) -> None:
        self._send_result(lambda: self.talk.encode_exit(rank, code))

    def report_error(self, rank: int, error: RankError) -> None:
        self._send_result(lambda: self.talk.encode_error_report(rank, error))

    def send_extension(self, message: ExtensionFrame) -> None:
        match message:
            case CanRestart() if self.has_lease:
                pass  # A host with a lease can always restart.
            case Ready() if message.round == self._round > self._ended_round:
                pass  # The lease expired. Ready is sent when the controller ends the round too.
            case Ready() | Departing() | LeaseExpired() | Goodbye():
                self._send_reliably(lambda: self.talk.encode_extension(message))
            case _ if self._is_connected:
                super().send_extension(message)

    def start_heartbeats(self) -> None:
        if self._key is None:
            super().start_heartbeats()

    def _send_result(self, encode: Callable[[], bytes]) -> None:
        # A rank that was stopped by lease expiry has not finished, even if it exits with 0.
        self._lease.check()
        if not self._lease.has_expired:
            self._send_reliably(encode)

    def _send_reliably(self, encode: Callable[[], bytes]) -> None:
        if self._key is not None:
            self._last_number += 1
            self._unacknowledged[self._last_number] = encode
            self._transmit(self._last_number)
        elif not self.ended:
            self.transport.write(encode())

    def _transmit(self, number: int) -> None:
        if self._is_connected:
            self.transport.write(self.talk.encode_extension(Numbered(number)) + self._unacknowledged[number]())

    def _renew(self) -> None:
        self._renewal = after(self._clock, min(HEARTBEAT_SECS, self._lease.secs / RENEWALS_PER_LEASE), self._renew)
        self._lease.check()
        if self._unanswered >= MAX_UNANSWERED_RENEWALS and not self._has_unleased_ranks and self._round >= 0:
            # TCP could take longer than the lease to notice.
            self._drop_connection()
        self._unanswered += 1
        self.send_extension(Renew(self._lease.timestamp()))

    # Receiving

    def _handle_message(self, message: ControllerMessage) -> None:
        if isinstance(message, Accept) and self.talk.controller_options.resume_secs:
            self._key = derive_resume_key(self.talk.join_key)
            self._lease.secs = self.talk.controller_options.resume_secs
            self._renew()
        if self._key is None or (self._is_connected and self._filter(message)):
            super()._handle_message(message)

    def _filter(self, message: ControllerMessage) -> bool:
        """Update the session from a controller message, and return whether the agent should receive the message."""
        match message:
            case Ack():
                self._handle_ack(message)
            case Lease():
                self._terms = message
            case WorldFormed():
                return self._start_round()
            case RoundEnded() if not self._has_unleased_ranks:
                return self._end_round(message.round)
            case Abort():
                is_first, self._is_aborted = not self._is_aborted, True
                return is_first
            case LocateRanks() | HangDeclared():
                return self.has_lease or self._has_unleased_ranks
            case _:
                return True
        return False

    def _handle_ack(self, ack: Ack) -> None:
        self._epoch, self._unanswered = ack.epoch, 0
        self._unacknowledged = {number: each for number, each in self._unacknowledged.items() if number > ack.saved}
        self._lease.renew(ack.sent_at)
        if self._is_closing and not self._unacknowledged:
            self._end()

    def _start_round(self) -> bool:
        terms, self._terms = self._terms, None
        if terms is None:
            self._has_unleased_ranks = True
            return True
        if terms.round <= self._round or self._is_closing:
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
        self._round = terms.round
        self._lease.acquire()
        return True

    def _end_round(self, number: int) -> bool:
        if number <= self._ended_round or self._is_closing:
            return False
        self._ended_round = number
        if number > self._round or self._ready_round == number:
            # The round never started here, or its ranks were stopped by lease expiry.
            self.send_extension(Ready(number))
        return self.has_lease and not self._lease.has_expired

    def _handle_expiry(self) -> None:
        if self._round > self._ended_round and not self._is_aborted:
            self.send_extension(LeaseExpired())
            self._dispatch(RoundEnded(self._round, f"no contact with the controller for {self._lease.secs} s", None))

    # Reconnecting

    def connectionLost(self, reason: Failure = connectionDone) -> None:
        self._is_connected = False
        if self.ended:
            return
        if self._key is None or self._has_unleased_ranks or (self._is_aborted and self._round < 0):
            self._end(reason)
            return
        self._fault = self._terms = None
        left = f"; the ranks keep running for up to {max(0, self._lease.secs_left):.0f} s" if self.has_lease else ""
        self._log(f"the control connection ended; reconnecting{left}")
        self._reconnecting = Deferred.fromCoroutine(self._reconnect(self._key, reason))

    async def _reconnect(self, key: bytes, reason: Failure) -> None:
        deadline = self._clock.seconds() + self._lease.secs + self.talk.controller_options.reconnect_secs
        with suppress(CancelledError):
            await deferLater(self._clock, RECONNECT_SECS * self._connector.jitter() / 2)
            while not await self._try_to_resume(client := ResumeClient(self.talk, key)):
                if not self.has_lease and (client.is_refused or self._clock.seconds() >= deadline):
                    self.can_rejoin = client.is_refused and not self._is_aborted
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
            reply = connection.resume(client, self._epoch, self._lease.timestamp())
            messages = await reply.addTimeout(self._limits.connect, self._clock)
            if not messages or not isinstance(messages[0], Ack) or messages[0].epoch < self._epoch:
                return False
            connection.successor = self
        except defer.TimeoutError:
            return False
        finally:
            if connection.successor is None:
                connection.transport.abortConnection()
        self.talk, self._is_connected, self._reconnecting = client, True, None
        self.makeConnection(connection.transport)
        self._log("the control connection has resumed")
        for number in self._unacknowledged:
            self._transmit(number)
        for message in messages:
            self._handle_message(message)
        return True

    def _drop_connection(self) -> None:
        if self._is_connected:
            self._is_connected = False
            self.transport.abortConnection()

    # Closing

    def release_ranks(self) -> None:
        self._has_unleased_ranks = False
        self._lease.release()

    def close(self) -> None:
        """Close the connection. Keep a resumable session, so that the agent can still report that its ranks exited."""
        if self._key is None or self._has_unleased_ranks:
            self._key = None
            super().close()
        elif self._fault is not None:
            self._drop_connection()

    async def shut_down(self, *, is_urgent: bool) -> None:
        self.release_ranks()
        if self._key is None or self.ended:
            await super().shut_down(is_urgent=is_urgent)
            return
        self._is_closing = True
        self.send_extension(Goodbye())
        has_result = self._round > self._ended_round and not (is_urgent or self._is_aborted)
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
