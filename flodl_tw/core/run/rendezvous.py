"""flodl's rendezvous, in which ranks agree on an NCCL communicator's unique ID.

Once every rank has sent Hello, one generates the ID and the others receive it.
Each input returns effects for the caller to apply in order. A peer is an opaque connection handle.
"""

from __future__ import annotations

from collections.abc import Hashable, Sequence
from dataclasses import dataclass
from enum import Enum

from flodl_tw.core.formatting import join_truncated
from flodl_tw.core.membership.ledger import Member
from flodl_tw.core.sanitize import quote_name
from flodl_tw.core.wire.messages import RendezvousHello, RendezvousMessage, Role, RoleGiven, Uid
from flodl_tw.core.wire.refusals import short_id

Peer = Hashable


class Timer(Enum):
    """A rendezvous timeout: for the next rank to connect, or for the NCCL unique ID. One runs at a time."""

    QUIET = "quiet"
    UID = "uid"


@dataclass(frozen=True, slots=True)
class Send:
    peer: Peer
    message: RendezvousMessage


@dataclass(frozen=True, slots=True)
class Close:
    """Flush and close a peer's connection. The reason is for the log, and None for a normal close."""

    peer: Peer
    reason: str | None = None


@dataclass(frozen=True, slots=True)
class StartTimer:
    """Replace the running timer. The caller invokes ``timed_out`` when it expires."""

    timer: Timer


@dataclass(frozen=True, slots=True)
class Fail:
    """Fail the round and cancel the timer."""

    reason: str
    can_restart: bool = False
    """Whether a restart may help, for example after a rank crashed or hung."""


@dataclass(frozen=True, slots=True)
class Complete:
    """Cancel the timer: every rank has the ID."""


Effect = Send | Close | StartTimer | Fail | Complete


class RendezvousState(Enum):
    GATHERING = "gathering"
    GENERATING = "generating"
    COMPLETE = "complete"
    FAILED = "failed"
    OVER = "over"


class Rendezvous:
    """One world's rendezvous. The first rank on ``own_host`` (this machine), or else rank 0, generates the ID."""

    def __init__(self, assignments: Sequence[tuple[Member, range]], own_host: str) -> None:
        self.state = RendezvousState.GATHERING
        self._owner = {rank: member.host for member, ranks in assignments for rank in ranks}
        first = assignments[0][1][0]
        self._generator = next((ranks[0] for member, ranks in assignments if member.host == own_host), first)
        self._peers: dict[int, Peer] = {}
        self._ranks: dict[Peer, int] = {}
        self._seen: set[int] = set()
        self._dataset_sig: bytes | None = None
        self._first_rank = 0

    @property
    def missing(self) -> list[int]:
        """The ranks that have not sent Hello, in order."""
        return [rank for rank in self._owner if rank not in self._peers]

    def handle_hello(self, peer: Peer, hello: RendezvousHello) -> list[Effect]:
        """Handle the authenticated Hello that opens a connection."""
        if self.state is not RendezvousState.GATHERING:
            return [Close(peer, f"rank {hello.global_rank} connected, but the rendezvous is {self.state.value}")]
        rank = hello.global_rank
        owner = self._owner.get(rank)
        if owner is None:
            return self._fail(f"a host claimed rank {rank}, but the world size is {len(self._owner)}", peer)
        if hello.host_name != owner:
            return [Close(peer, f"host {quote_name(hello.host_name)} claimed rank {rank}, which belongs to {owner!r}")]
        if self._dataset_sig is None:
            self._dataset_sig = hello.dataset_sig
            self._first_rank = rank
        elif hello.dataset_sig != self._dataset_sig:
            actual = f"{self._describe(rank)} has dataset signature {short_id(hello.dataset_sig.hex())}"
            return self._fail(f"{actual}, but rank {self._first_rank} has {short_id(self._dataset_sig.hex())}", peer)
        return self._register(rank, peer)

    def handle_uid(self, peer: Peer, uid: Uid) -> list[Effect]:
        if self.state is not RendezvousState.GENERATING or self._ranks.get(peer) != self._generator:
            return self.protocol_error(peer, "it sent an unexpected Uid (NCCL unique ID) message")
        self.state = RendezvousState.COMPLETE
        effects: list[Effect] = []
        for rank, other in self._peers.items():
            if rank != self._generator:
                effects.append(Send(other, uid))
            effects.append(Close(other))
        self._clear_peers()
        return [*effects, Complete()]

    def protocol_error(self, peer: Peer, reason: str) -> list[Effect]:
        """Close a peer that violated the protocol. Losing a rank while the ID is being generated is fatal."""
        return [Close(peer, reason), *self.peer_closed(peer)]

    def peer_closed(self, peer: Peer) -> list[Effect]:
        rank = self._ranks.pop(peer, None)
        if rank is None:
            return []
        del self._peers[rank]
        if self.state is RendezvousState.GENERATING:
            return self._fail(f"{self._describe(rank)} left before receiving the NCCL unique ID", can_restart=True)
        return []

    def close(self) -> None:
        self.state = RendezvousState.OVER
        self._clear_peers()

    def timed_out(self) -> list[Effect]:
        if self.state is RendezvousState.GENERATING:
            return self._fail(
                f"{self._describe(self._generator)} timed out generating the NCCL unique ID", can_restart=True
            )
        missing = join_truncated([f"{rank} of {self._owner[rank]!r}" for rank in self.missing], max_items=8)
        progress = f"{len(self._peers)} of {len(self._owner)} ranks"
        return self._fail(f"timed out with {progress} connected; missing: {missing}", can_restart=True)

    def _register(self, rank: int, peer: Peer) -> list[Effect]:
        effects: list[Effect] = []
        old = self._peers.get(rank)
        if old is not None:
            del self._ranks[old]
            effects.append(Close(old, f"rank {rank} reconnected, replacing this connection"))
        self._peers[rank] = peer
        self._ranks[peer] = rank
        if len(self._peers) == len(self._owner):
            self.state = RendezvousState.GENERATING
            for other_rank, other in self._peers.items():
                effects.append(Send(other, RoleGiven(Role.GENERATE if other_rank == self._generator else Role.WAIT)))
            effects.append(StartTimer(Timer.UID))
        elif rank not in self._seen:
            # A reconnect is not progress, so only new ranks reset the timer.
            self._seen.add(rank)
            effects.append(StartTimer(Timer.QUIET))
        return effects

    def _fail(self, reason: str, *extra_peers: Peer, can_restart: bool = False) -> list[Effect]:
        self.state = RendezvousState.FAILED
        peers = [*self._peers.values(), *extra_peers]
        self._clear_peers()
        return [*(Close(peer) for peer in peers), Fail(f"the rendezvous failed: {reason}", can_restart)]

    def _describe(self, rank: int) -> str:
        return f"rank {rank} of host {self._owner[rank]!r}"

    def _clear_peers(self) -> None:
        self._peers.clear()
        self._ranks.clear()
