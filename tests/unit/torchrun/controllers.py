"""A fake controller for tests of the torchrun backend."""

from __future__ import annotations

import json
import socket
from typing import Any

from flodl_tw.core.wire.extensions import ExtensionFrame, RoundEnded, Torchrun, decode_extension, encode_extension
from flodl_tw.core.wire.framing import JOIN_MAGIC, ZERO_KEY, Frame, FrameKind, FrameReader
from flodl_tw.core.wire.messages import Abort, Accept, Hello, JoinMessage, Reject, WorldFormed, decode_join, encode_join
from flodl_tw.core.wire.rank_errors import RankError, decode_report

SALT = bytes(range(16))
HELLO = Hello("gpu-a", bytes(range(2)), (), "cpu", bytes(32), "job-7")
OFFER = Torchrun(1, 3, 2, "job-7")
WAIT = 60.0
HEARTBEAT = "heartbeat"
HostMessage = JoinMessage | ExtensionFrame | tuple[int, RankError] | str
"""A message, rank error report or heartbeat from a host."""


def _read(frame: Frame) -> HostMessage:
    if frame.kind is FrameKind.JOIN:
        return decode_join(frame.payload, frame.version)
    if frame.kind is FrameKind.REPORT:
        # The backend has no protocol number, so the controller of any release must accept its frames.
        assert list(json.loads(frame.payload)) == ["rank", "type", "message", "line"]
        return decode_report(frame.payload)
    return decode_extension(frame.kind, frame.payload) if frame.payload else HEARTBEAT


def envelope(ranks: tuple[int, ...] = (0, 1), world_size: int = 4, **extension: Any) -> dict[str, Any]:
    """Build an envelope for one of two hosts. Extra keywords go into its ``flodl_tw`` object."""
    expected = {"group_rank": 0, "group_world_size": 2, "run_id": "job-7", "store": True, "round": 0, "rounds": True}
    common = {"controller": {}, "world_size": world_size, "num_workers": 2, "salt": SALT.hex()}
    return {**common, "worker": {"host": HELLO.host, "ranks": list(ranks)}, "flodl_tw": {**expected, **extension}}


def formed(**fields: Any) -> WorldFormed:
    return WorldFormed(json.dumps(envelope(**fields)).encode().hex())


class Frames:
    """Encodes controller frames and decodes host frames for one connection."""

    def __init__(self, token: bytes | None = None) -> None:
        self._salt = token or SALT
        self._join_key = token or ZERO_KEY
        self._salt_hex = None if token else SALT.hex()
        self._reader = FrameReader()
        self._magic = b""

    def accept(self, *ranks: int) -> bytes:
        return encode_join(self._join_key, 4, Accept(ranks, self._salt_hex, 60))

    def reject(self, reason: str) -> bytes:
        return encode_join(self._join_key, 4, Reject(reason))

    def form(self, **fields: Any) -> bytes:
        return encode_join(self._salt, 4, formed(**fields))

    def end_round(self, number: int) -> bytes:
        return encode_extension(self._salt, 4, RoundEnded(number, "rank 3 died", None))

    def abort(self, reason: str) -> bytes:
        return encode_join(self._salt, 4, Abort(reason))

    def decode(self, data: bytes) -> list[HostMessage]:
        """Decode and verify the frames in ``data``."""
        if len(self._magic) < len(JOIN_MAGIC):
            missing = len(JOIN_MAGIC) - len(self._magic)
            self._magic, data = self._magic + data[:missing], data[missing:]
        self._reader.feed(data)
        output: list[HostMessage] = []
        while (frame := self._reader.next_frame()) is not None:
            message = _read(frame)
            assert frame.verifies(self._join_key if isinstance(message, Hello) else self._salt), message
            output.append(message)
        assert self._magic == JOIN_MAGIC[: len(self._magic)]
        return output


class ControllerConnection(Frames):
    """The controller side of a TCP connection."""

    def __init__(self, connection: socket.socket, token: bytes | None = None) -> None:
        super().__init__(token)
        connection.settimeout(WAIT)
        self.socket = connection
        self._received: list[HostMessage] = []

    def next(self) -> HostMessage | None:
        """Return the host's next message, or None at EOF."""
        while not self._received:
            data = self.socket.recv(65536)
            if not data:
                return None
            self._received = self.decode(data)
        return self._received.pop(0)
