"""A blocking client of the store."""

from __future__ import annotations

import socket
import struct

from tests.loopback.process import LOOPBACK, WAIT
from tests.unit.core.store.queries import HELLO

MIB = 1 << 20
PING = b"\x0d\1\2\3\4"
PONG = b"\1\2\3\4"


class BlockingClient:
    """A blocking store client. ``buffer`` sets SO_RCVBUF."""

    def __init__(self, port: int, buffer: int | None = None) -> None:
        self.socket = socket.socket()
        if buffer is not None:
            self.socket.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, buffer)
        self.socket.settimeout(WAIT)
        self.socket.connect((LOOPBACK, port))
        self.socket.sendall(HELLO)

    def read(self, count: int) -> bytes:
        data = bytearray()
        while len(data) < count:
            part = self.socket.recv(min(MIB, count - len(data)))
            if not part:
                raise EOFError(f"{len(data)} of {count} bytes")
            data += part
        return bytes(data)

    def query(self, query: bytes, size: int = 0) -> bytes:
        """Send a query and return ``size`` bytes, or a length-prefixed value if ``size`` is 0."""
        self.socket.sendall(query)
        return self.read(size) if size else self.read(struct.unpack("<Q", self.read(8))[0])

    def close(self) -> None:
        self.socket.close()
