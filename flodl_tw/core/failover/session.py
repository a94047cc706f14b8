"""The controller's side of a session: a host's membership, which can continue on a new connection.

Each acknowledged heartbeat renews a host's lease, the time for which its ranks may run without the controller.
A disconnected member is "away". A host that left the run but may still have ranks is "fenced": the next world waits.

The tests are in ``tests/unit/controller/failover``.
"""

from __future__ import annotations

import math
from typing import Final, Protocol

from flodl_tw.core.close_reasons import LinkCloseReason
from flodl_tw.core.diagnosis.failure import FailureKind, RunFailure
from flodl_tw.core.failover.record import SessionState
from flodl_tw.core.membership.ledger import Member
from flodl_tw.core.membership.world import World
from flodl_tw.core.run import events
from flodl_tw.core.run.barrier import FENCE_MARGIN_SECS
from flodl_tw.core.run.control_links import ControlLink
from flodl_tw.core.run.run import Run
from flodl_tw.core.wire.extensions import UNNEEDED, ExtensionFrame, RoundEnded
from flodl_tw.core.wire.framing import Frame
from flodl_tw.core.wire.grace import GraceGranted
from flodl_tw.core.wire.resume import OUT_OF_CONTACT, Ack, Lease, derive_session_id

ABORT_SAVE_SECS: Final = 1
"""Timeout for saving the run record before an Abort, so that a run whose disk has failed can still end."""


class SessionConnection(ControlLink, Protocol):
    """The current connection of a session."""

    def write_abort(self, reason: str) -> None:
        """Send Abort but keep reading, so that the host can confirm that its ranks have exited."""

    def release(self) -> None:
        """Close the connection without notifying the session."""


class SessionOwner(Protocol):
    """The registry of a controller's sessions."""

    epoch: int

    def seconds(self) -> float:
        """Return the monotonic time."""

    def publish(self, run_id: str, event: events.RunEvent, /) -> None:
        """Add an event to the journal."""

    def request_save(self) -> None:
        """Schedule a write of the run record, after which ``commit`` is called on each session."""

    def update(self, session: HostSession) -> None:
        """Record whether the next world must wait for this session's ranks to stop."""

    def remove(self, session: HostSession) -> None:
        """Forget the session."""


class HostSession:
    """A ``ControlLink`` that survives a disconnect, giving the host ``--resume-timeout`` to reconnect."""

    def __init__(self, owner: SessionOwner, state: SessionState, run: Run, member: Member | None) -> None:
        self.id = derive_session_id(state.key)
        self.state = state
        self.run = run
        self.member = member
        """None once the host has left the run."""
        self.connection: SessionConnection | None = None
        self.renewed_at = owner.seconds()
        self._owner = owner
        self._saved = state.received
        self._saved_round_ended = state.round_ended
        self._saved_grant = state.grant
        self._close_reason = LinkCloseReason.SILENT
        self._aborted_at = math.inf
        """When the Abort that awaits a save was decided."""
        self._may_lack_result = member is None

    @property
    def is_away(self) -> bool:
        return self.member is not None and self.connection is None

    @property
    def is_fenced(self) -> bool:
        return self.member is None and self.state.may_have_ranks

    @property
    def is_finished(self) -> bool:
        return self.member is None and not (self.state.may_have_ranks or self._may_lack_result)

    @property
    def fence_deadline(self) -> float:
        """The time by which a host that has lost contact with the controller must have killed its ranks."""
        return self.renewed_at + self.state.lease_secs + self.state.grace_secs + FENCE_MARGIN_SECS

    # ControlLink

    @property
    def is_tunnelled(self) -> bool:
        return self.connection is not None and self.connection.is_tunnelled

    def send_world(self, world: World, member: Member, ranks: range) -> None:
        if self.connection is not None:
            if self.state.lease_secs:
                self.connection.send_extension(Lease(world.round, self.state.lease_secs))
            self.connection.send_world(world, member, ranks)

    def send_extension(self, message: ExtensionFrame) -> None:
        if isinstance(message, RoundEnded) and self.state.lease_secs:
            self.state.round_ended = message
            self._owner.request_save()
        elif isinstance(message, GraceGranted) and self.state.lease_secs:
            self._save_grant(message)
        else:
            self._send(message)

    def _save_grant(self, grant: GraceGranted) -> None:
        """Save the grant first, because the next controller's fence must allow for it."""
        round_ = self.run.latest_round
        assert round_ is not None
        assert self.member is not None
        self.state.grace_secs = max(self.state.grace_secs, round_.grants.get_max_grace(self.member))
        self.state.grant = grant
        self._owner.request_save()

    def forget_grant(self) -> None:
        """Return to the host's own grace period, because it has no ranks."""
        assert self.member is not None
        self.state.grace_secs = self.member.offer.options.lease_grace or 0
        self.state.grant = self._saved_grant = None

    def send_abort(self, reason: str) -> None:
        if self.state.abort_reason is not None:
            return
        self.state.abort_reason = reason
        self._aborted_at = self._owner.seconds()
        if self.state.lease_secs:
            # Save first, so that the next controller cannot reach another result.
            self._owner.request_save()
        elif self.connection is not None:
            self.connection.send_abort(reason)
        self.state.is_released = reason == UNNEEDED and not self.run.state.has_ended
        if not (self.run.state.has_ended or self.state.is_released):
            # The run is evicting the host and may form the next world in this call, so fence the host now.
            self._leave_run(LinkCloseReason.ABORTED)

    def finish(self) -> None:
        self.send_abort(UNNEEDED)

    def verify_frame(self, frame: Frame) -> bool:
        return self.connection is not None and self.connection.verify_frame(frame)

    def poll_eof(self) -> None:
        if self.connection is not None:
            self.connection.poll_eof()

    def find_peer_uid(self) -> int | None:
        return None if self.connection is None else self.connection.find_peer_uid()

    def rtt_ms(self) -> float | None:
        return None if self.connection is None else self.connection.rtt_ms()

    # Input from the connection

    def attach(self, connection: SessionConnection, sent_at: int) -> None:
        """Move the session to a new, authenticated connection, and resend messages that the host may have missed."""
        self.disconnect()
        self.connection = connection
        away_secs = int(self._owner.seconds() - self.renewed_at)
        round_ = self.run.round
        self.renew(sent_at)
        self._owner.update(self)
        self._send_grant()
        if self.state.abort_reason is not None:
            if self._aborted_at == math.inf:
                self._write_abort()
        elif self.member is not None:
            self._owner.publish(self.run.run_id, events.HostResumed(self.state.host, away_secs))
            if self._saved_round_ended is not None:
                connection.send_extension(self._saved_round_ended)
            elif round_ is not None and round_.has_assigned(self.member):
                self.send_world(round_.world, self.member, round_.members[self.member])
                round_.roll_call.repeat(self.member, self)
            self.run.spare_checks.repeat(self.member)

    def detach(self, reason: LinkCloseReason) -> None:
        """Handle a closed connection."""
        self.connection = None
        self._close_reason = reason
        if not self.state.lease_secs:
            self._leave_run(reason)
        elif reason is LinkCloseReason.PROTOCOL_ERROR:
            self._expel("this host violated the protocol")
        elif self.member is not None:
            self._owner.update(self)
            self._owner.publish(self.run.run_id, events.HostAway(self.state.host, reason.value, self.state.lease_secs))

    def renew(self, sent_at: int) -> None:
        """Acknowledge a heartbeat. Unless the host was aborted, this extends the time for which its ranks may run."""
        # A host stays connected during a planned stop, so that the operator can shorten it.
        is_stopping_as_planned = self.member is not None and self._saved_grant is not None
        is_granted = self.state.abort_reason is None or is_stopping_as_planned
        if is_granted:
            self.renewed_at = self._owner.seconds()
        self._send(Ack(self._owner.epoch, self._saved, sent_at if is_granted else 0))

    def accept_frame(self, number: int) -> bool:
        """Record a frame's sequence number. Return False if the frame is a duplicate."""
        if number <= self.state.received:
            return False
        self.state.received = number
        if self.state.lease_secs:
            self._owner.request_save()
        else:
            self.commit(self.state)
        return True

    def handle_ready(self) -> None:
        self.state.may_have_ranks = False
        self.state.round_ended = self._saved_round_ended = None

    def handle_goodbye(self) -> None:
        self.state.may_have_ranks = False
        self._may_lack_result = False
        self._leave_run(LinkCloseReason.CLOSED)

    def handle_expired_lease(self) -> None:
        if self.member is not None:
            failure = RunFailure(FailureKind.LEASE_EXPIRED, f"{self.state.lease_secs} s", self.state.host)
            self.run.record_host_failure(self.member, failure)

    # Input from the owner

    def commit(self, saved: SessionState) -> None:
        """Send the messages that were held back until the session state ``saved`` was on disk."""
        if saved.received > self._saved:
            self._saved = saved.received
            self._send(Ack(self._owner.epoch, self._saved, 0))
        if saved.grant is self.state.grant is not self._saved_grant:
            self._saved_grant = saved.grant
            self._send_grant()
        if saved.round_ended is self.state.round_ended is not self._saved_round_ended:
            assert saved.round_ended is not None
            self._saved_round_ended = saved.round_ended
            self._send(saved.round_ended)
        if saved.lease_secs and saved.abort_reason is not None and self._aborted_at < math.inf:
            self._write_abort()

    def check_deadlines(self, now: float, listening_since: float) -> None:
        """Drop a host whose lease has expired, or stop waiting for a lost host whose ranks must have exited.

        Silence before ``listening_since`` does not count against the host.
        """
        if now >= self._aborted_at + ABORT_SAVE_SECS:
            self._write_abort()
        if self.member is None:
            if not self.is_finished and now >= self.fence_deadline:
                self._owner.remove(self)
                self._owner.request_save()
        elif now >= max(self.renewed_at, listening_since) + self.state.lease_secs:
            if self.connection is not None:
                self._close_reason = LinkCloseReason.SILENT
            self._expel(f"{OUT_OF_CONTACT} for {self.state.lease_secs} s")
        elif self.connection is None or self._saved_round_ended is None:
            self.postpone_ready_deadline()

    def postpone_ready_deadline(self) -> None:
        """Give the host its full time to get ready, because it may not have received RoundEnded or CheckHost yet."""
        if self.member is not None and self.connection is None:
            self.run.spare_checks.repeat(self.member)
        if self.member is not None and self.state.round_ended is not None:
            assert self.run.latest_round is not None
            self.run.barrier.expect_ready(self.member, self.run.latest_round.restartable[self.member])

    def disconnect(self) -> None:
        connection, self.connection = self.connection, None
        if connection is not None:
            connection.release()

    def _send_grant(self) -> None:
        if self._saved_grant is not None and self.member is not None:
            self._send(self._saved_grant)

    def _write_abort(self) -> None:
        self._aborted_at = math.inf
        reason = self.state.abort_reason or ""
        if reason.startswith(OUT_OF_CONTACT) and not self.run.is_resumable:
            reason = "the run ended while this host was out of contact"
        if self.connection is not None:
            self.connection.write_abort(reason)

    def _expel(self, reason: str) -> None:
        self.state.abort_reason = self.state.abort_reason or reason
        self.disconnect()
        self._leave_run(self._close_reason)

    def _leave_run(self, reason: LinkCloseReason) -> None:
        member, self.member = self.member, None
        self.state.is_released = False
        if self.state.lease_secs:
            self._owner.update(self)
            self._owner.request_save()
        else:
            self._owner.remove(self)
        if member is not None:
            self.run.link_closed(member, reason)

    def _send(self, message: ExtensionFrame) -> None:
        if self.connection is not None:
            self.connection.send_extension(message)
