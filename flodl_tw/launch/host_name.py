"""Distinct host names for launchers of one job that share a machine."""

from __future__ import annotations

import errno
import hashlib
import secrets
import socket

from flodl_tw.launch.rendezvous import Rendezvous


def add_suffix(host: str) -> str:
    return f"{host}-{secrets.token_hex(3)}"


class Reservation:
    """Holds a key as an abstract Unix socket, which the kernel frees even if the launcher is killed."""

    def __init__(self) -> None:
        self._socket: socket.socket | None = None

    def reserve(self, *key: object) -> bool:
        """Return False if another launcher on this machine holds ``key``."""
        digest = hashlib.sha256(repr(key).encode()).hexdigest()
        try:
            self._socket = socket.socket(socket.AF_UNIX)
            self._socket.bind(f"\0flodl-tw-launch-{digest}")
        except OSError as error:
            self.release()
            return error.errno != errno.EADDRINUSE
        return True

    def release(self) -> None:
        if self._socket is not None:
            self._socket.close()


class NameReservation(Reservation):
    """A second launcher with the same name would be mistaken for the first one's replacement, and would wait."""

    def acquire(self, job: Rendezvous, host: str) -> str:
        """Return ``host``, with a suffix if another launcher of ``job`` holds it."""
        return host if self.reserve(job.endpoint, job.run_id, host) else add_suffix(host)
