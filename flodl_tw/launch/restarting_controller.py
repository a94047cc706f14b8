"""Detects that a port is free only because its controller is restarting (``--resume-timeout``)."""

from __future__ import annotations

import socket
from contextlib import ExitStack, suppress
from typing import Final

from twisted.internet.interfaces import IReactorTime
from twisted.internet.task import deferLater

from flodl_tw.core.errors import WireError
from flodl_tw.core.wire.framing import JOIN_MAGIC, MAX_LATER_BYTES, FrameKind, FrameReader

POLL_SECS: Final = 0.1
POLLS: Final = 25
"""The total must exceed an agent's longest delay between reconnections, and stay below a controller's BIND_SECS."""
MAX_CONNECTIONS: Final = 512


async def detect_restarting_controller(clock: IReactorTime, listener: socket.socket) -> bool:
    """Return whether a host of a running job tries to resume its session on the non-blocking ``listener``.

    Other connections are closed only at the end, because a joining agent retries just twice after a silent close.
    """
    connections: list[socket.socket] = []
    with ExitStack() as stack:
        for _ in range(POLLS):
            await deferLater(clock, POLL_SECS)
            with suppress(OSError):
                while len(connections) < MAX_CONNECTIONS:
                    connections.append(stack.enter_context(listener.accept()[0]))
            if any(map(_is_resuming, connections)):
                return True
    return False


def _is_resuming(connection: socket.socket) -> bool:
    reader = FrameReader()
    try:
        # A PROXY header may precede the magic.
        reader.feed(connection.recv(MAX_LATER_BYTES, socket.MSG_PEEK | socket.MSG_DONTWAIT).partition(JOIN_MAGIC)[2])
        frame = reader.next_frame()
    except (OSError, WireError):
        return False
    return frame is not None and frame.kind is FrameKind.RESUME
