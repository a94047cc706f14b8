"""A torchrun host's control connection: a blocking socket and a reader thread."""

from __future__ import annotations

import select
import socket
import threading
from collections.abc import Callable
from contextlib import suppress
from typing import Final

from flodl_tw.config.socket_options import tune
from flodl_tw.limits import CLOSE_GRACE, HEARTBEAT_SECS, Limits
from flodl_tw.torchrun.session import TorchrunSession

READ_BYTES: Final = 1 << 16


class BlockingLink:
    """A connection to the controller. A lock guards ``session``, which the reader thread and the caller share."""

    def __init__(self, connection: socket.socket, session: TorchrunSession, limits: Limits) -> None:
        # TCP_USER_TIMEOUT only starts with the next heartbeat, so subtract that wait.
        tune(connection, limits, max(1, limits.link_stall - int(HEARTBEAT_SECS)))
        self.session = session
        self.controller: tuple[str, int] = connection.getpeername()[:2]
        self._socket = connection
        self._changed = threading.Condition()
        self._thread = threading.Thread(target=self._run, name="flodl-tw", daemon=True)
        self.send(session.encode_hello)
        self._thread.start()

    def send(self, encode: Callable[[], bytes]) -> None:
        """Call ``encode`` under the lock and send the result."""
        with self._changed:
            self._send(encode())

    def wait(self, condition: Callable[[], object], seconds: float | None = None) -> bool:
        """Wait for ``condition``, rechecking it after each read. Return False on timeout."""
        with self._changed:
            return bool(self._changed.wait_for(condition, seconds))

    def close(self) -> None:
        """Half-close the socket and wait briefly for the controller to close its side."""
        with suppress(OSError):
            self._socket.shutdown(socket.SHUT_WR)
        self._thread.join(CLOSE_GRACE)

    def _run(self) -> None:
        with self._socket:
            while self.session.end is None:
                self._poll_once()

    def _poll_once(self) -> None:
        """Handle incoming data, or send a heartbeat if none arrives in time."""
        poll = select.poll()
        poll.register(self._socket, select.POLLIN)
        if not poll.poll(HEARTBEAT_SECS * 1000):
            self.send(self.session.encode_heartbeat)
            return
        try:
            data = self._socket.recv(READ_BYTES)
            reason = "closed"
        except OSError as error:
            data = b""
            reason = str(error.strerror).lower()
        with self._changed:
            if data:
                self._send(self.session.feed(data))
            else:
                self.session.connection_lost(reason)
            self._changed.notify_all()

    def _send(self, data: bytes) -> None:
        try:
            self._socket.sendall(data)
        except OSError as error:
            self.session.connection_lost(str(error.strerror).lower())
