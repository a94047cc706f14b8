"""Distinct host names for launchers of one job that share a machine."""

from __future__ import annotations

import errno
import hashlib
import secrets
import socket

from flodl_tw.launch.rendezvous import Rendezvous


def add_suffix(host: str) -> str:
    return f"{host}-{secrets.token_hex(3)}"


class NameReservation:
    """Holds a name as an abstract Unix socket, which the kernel frees even if the launcher is killed.

    A second launcher with the same name would be mistaken for the first one's replacement, and would have to wait.
    """

    def __init__(self) -> None:
        self._socket: socket.socket | None = None

    def acquire(self, job: Rendezvous, host: str) -> str:
        """Return ``host``, with a suffix if another launcher of ``job`` holds it."""
        digest = hashlib.sha256(repr((job.endpoint, job.run_id, host)).encode()).hexdigest()
        try:
            self._socket = socket.socket(socket.AF_UNIX)
            self._socket.bind(f"\0flodl-tw-launch-{digest}")
        except OSError as error:
            self.release()
            if error.errno == errno.EADDRINUSE:
                return add_suffix(host)
        return host

    def release(self) -> None:
        if self._socket is not None:
            self._socket.close()
