"""The join protocol state of a torchrun host, without I/O."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, replace
from enum import Enum

from flodl_tw.core.errors import WireError
from flodl_tw.core.formatting import format_exit_code
from flodl_tw.core.json_fields import ShapeError
from flodl_tw.core.wire.assignment import Group, parse_assignment
from flodl_tw.core.wire.extensions import NewRound, Ready, RoundEnded, Torchrun
from flodl_tw.core.wire.join_client import ControllerMessage, JoinClient
from flodl_tw.core.wire.join_policy import is_retryable
from flodl_tw.core.wire.messages import Abort, Accept, Hello, Reject, WorldFormed
from flodl_tw.core.wire.rank_errors import RankError

Exits = Mapping[int, tuple[int, RankError | None]]
"""The exit code and ``@record`` error of each failed rank, by local rank."""


@dataclass(frozen=True, slots=True)
class TorchrunAssignment:
    """The part of this host's assignment that torchrun uses."""

    ranks: tuple[int, ...]
    world_size: int
    group: Group


class SessionEndCause(Enum):
    REFUSED = "refused"
    ABORTED = "aborted"
    LOST = "lost"
    FOREIGN = "foreign"
    """The peer violated the protocol."""


@dataclass(frozen=True, slots=True)
class SessionEnd:
    """The reason a session ended, and whether reconnecting may help."""

    cause: SessionEndCause
    text: str
    retry: bool = False


def read_assignment(formed: WorldFormed, count: int) -> TorchrunAssignment:
    """Return the assignment of a host with ``count`` ranks. Raise ValueError if torchrun cannot use it."""
    # torchrun's ranks do not read flodl's cluster JSON, so it needs no controller address.
    assignment = parse_assignment(formed, devices=count, controller_address=("", 0))
    group = assignment.group
    if group is None or not group.store:
        raise ShapeError("the controller serves no store, which torchrun's ranks need: start it without --store off")
    if assignment.interface:
        group = replace(group, environ={"NCCL_SOCKET_IFNAME": assignment.interface, **group.environ})
    return TorchrunAssignment(assignment.ranks, assignment.world_size, group)


class TorchrunSession:
    """One host's session, from hello to disconnect. Not thread-safe."""

    def __init__(self, hello: Hello, offer: Torchrun, token: bytes | None) -> None:
        self.accepted: Accept | None = None
        self.assignment: TorchrunAssignment | None = None
        """None while waiting for a round."""
        self.round_ended = False
        """Whether the ranks must be stopped for a restart."""
        self.end: SessionEnd | None = None
        """Once this is set, nothing more is sent."""
        self._hello = hello
        self._offer = offer
        self._client = JoinClient(token=token, proves=True)

    def encode_hello(self) -> bytes:
        return self._client.hello(self._hello)

    def feed(self, data: bytes) -> bytes:
        """Process data from the controller and return the reply."""
        try:
            replies = [self._handle_message(message) for message in self._client.feed(data)]
            return self._client.take_output() + b"".join(replies)
        except (WireError, ValueError) as error:
            self.end = self.end or SessionEnd(SessionEndCause.FOREIGN, self._client.describe_error(error))
            return b""

    def connection_lost(self, reason: str) -> None:
        self.end = self.end or SessionEnd(SessionEndCause.LOST, reason)

    def encode_restart(self, exits: Exits) -> bytes:
        """Return the frame that requests the next round, after all local ranks have exited."""
        if self.end is not None or self.assignment is None:
            return b""
        assignment, self.assignment = self.assignment, None
        if self.round_ended:
            return self._client.encode_extension(Ready(assignment.group.round))
        reasons = [
            f"rank {assignment.ranks[index]} exited with {format_exit_code(code)}"
            + (f" ({error.text})" if error else "")
            for index, (code, error) in exits.items()
        ]
        return self._client.encode_extension(
            NewRound(assignment.group.round, ", ".join(reasons) or "its ranks have failed")
        )

    def encode_success(self) -> bytes:
        """Return the frames that report exit code 0 for every rank."""
        if self.end is not None or self.assignment is None:
            return b""
        return b"".join([self._client.encode_exit(rank) for rank in self._client.ranks])

    def encode_failures(self, exits: Exits) -> bytes:
        """Return the frames that report failed ranks when torchrun will not restart them."""
        if self.end is not None or self.assignment is None:
            return b""
        frames = []
        for index, (code, error) in exits.items():
            rank = self._client.ranks[index]
            frames += [] if error is None else [self._client.encode_error_report(rank, error)]
            frames.append(self._client.encode_exit(rank, code))
        return b"".join(frames)

    def encode_heartbeat(self) -> bytes:
        return b"" if self.accepted is None or self.end is not None else self._client.heartbeat()

    def _handle_message(self, message: ControllerMessage) -> bytes:
        match message:
            case Accept():
                self.accepted = message
                return self._client.encode_extension(self._offer)
            case WorldFormed() if self.assignment is None:
                self.assignment = read_assignment(message, len(self._hello.local_devices))
                self.round_ended = False
            case RoundEnded():
                # Ignore a RoundEnded that arrives after this host has requested the restart itself.
                if self.assignment is not None and message.round == self.assignment.group.round:
                    self.round_ended = True
            case Reject(reason):
                self.end = SessionEnd(SessionEndCause.REFUSED, reason, retry=is_retryable(reason))
            case Abort(reason):
                self.end = SessionEnd(SessionEndCause.ABORTED, reason)
            case _:
                raise WireError(f"unexpected {type(message).__name__} message")
        return b""
