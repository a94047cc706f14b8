"""The agent's side of a session, without I/O: sequence numbers, and the rounds that repeated messages belong to."""

from __future__ import annotations

from collections.abc import Callable
from enum import Enum, auto
from typing import Final

from flodl_tw.core.wire.resume import Ack, Lease

MAX_UNANSWERED_RENEWALS: Final = 4


class Connection(Enum):
    PLAIN = auto()
    """There is no session, so the link ends with its connection."""
    CONNECTED = auto()
    RECONNECTING = auto()


class RoundKind(Enum):
    """The kind of round that the host is in."""

    NONE = auto()
    RESUMABLE = auto()
    PLAIN = auto()
    """Another host cannot resume, so the round ends with the connection."""


class ClientSession:
    """The state of a ``ResumableLink``, which changes it only through these methods.

    ``connection`` starts as PLAIN:

        open               -> CONNECTED     A controller with ``--resume-timeout`` has accepted the host.
        disconnect         -> RECONNECTING  The connection was lost or dropped. An ended link also stays here.
        resume             -> CONNECTED     The controller has acknowledged a new connection.
        abandon            -> PLAIN         The agent is closing a link that cannot resume.

    ``round_kind`` starts as NONE:

        start_round        -> RESUMABLE     WorldFormed has followed a Lease.
        start_plain_round  -> PLAIN         WorldFormed has arrived without one.
        leave_round        -> NONE          The agent has released its ranks.

    ``end_round`` and ``abort`` change neither, because the ranks may still be running. ``abort`` and ``start_closing``
    are final.
    """

    def __init__(self) -> None:
        self.connection = Connection.PLAIN
        self.round_kind = RoundKind.NONE
        self.key = b""
        self.epoch = 0
        self.unacknowledged: dict[int, Callable[[], bytes]] = {}
        """Functions that encode each frame, by sequence number. A resent frame needs the new connection's key."""
        self.terms: Lease | None = None
        """The lease for the WorldFormed that follows."""
        self.round = -1
        """The last resumable round that started here."""
        self._ended_round = -1
        """The last resumable round that the controller ended."""
        self.is_aborted = False
        self.is_closing = False
        self._last_number = 0
        self._unanswered = 0

    @property
    def is_resumable(self) -> bool:
        return self.connection is not Connection.PLAIN and self.round_kind is not RoundKind.PLAIN

    @property
    def has_open_round(self) -> bool:
        """Whether the controller has yet to end the last round that started here."""
        return self.round > self._ended_round and not self.is_aborted

    def open(self, key: bytes) -> None:
        self.key = key
        self.connection = Connection.CONNECTED

    def disconnect(self) -> None:
        self.connection = Connection.RECONNECTING

    def resume(self) -> None:
        self.connection = Connection.CONNECTED

    def abandon(self) -> None:
        self.connection = Connection.PLAIN

    def start_closing(self) -> None:
        """Ignore the start and end of resumable rounds from now on, because the agent is sending Goodbye."""
        self.is_closing = True

    def enqueue(self, encode: Callable[[], bytes]) -> int:
        """Keep a frame until it is acknowledged, and return its sequence number."""
        self._last_number += 1
        self.unacknowledged[self._last_number] = encode
        return self._last_number

    def acknowledge(self, ack: Ack) -> None:
        self.epoch = ack.epoch
        self._unanswered = 0
        self.unacknowledged = {number: each for number, each in self.unacknowledged.items() if number > ack.saved}

    def count_renewal(self) -> bool:
        """Count a heartbeat, and return whether the connection seems dead. TCP could take longer than the lease."""
        self._unanswered += 1
        return self._unanswered > MAX_UNANSWERED_RENEWALS and self.is_resumable and self.round >= 0

    def store_terms(self, terms: Lease) -> None:
        self.terms = terms

    def take_terms(self) -> Lease | None:
        """Return the stored lease and forget it, because it applies to only one WorldFormed."""
        terms = self.terms
        self.discard_terms()
        return terms

    def discard_terms(self) -> None:
        self.terms = None

    def is_new_round(self, number: int) -> bool:
        return number > self.round and not self.is_closing

    def start_round(self, number: int) -> None:
        self.round = number
        self.round_kind = RoundKind.RESUMABLE

    def start_plain_round(self) -> None:
        self.round_kind = RoundKind.PLAIN

    def leave_round(self) -> None:
        self.round_kind = RoundKind.NONE

    def end_round(self, number: int) -> bool:
        """Record a RoundEnded, and return False if it is a repeat."""
        if number <= self._ended_round or self.is_closing:
            return False
        self._ended_round = number
        return True

    def abort(self) -> bool:
        """Record an Abort, and return False if it is a repeat."""
        is_first = not self.is_aborted
        self.is_aborted = True
        return is_first
