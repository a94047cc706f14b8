"""Lets one-node jobs name the same c10d endpoint, as they can under torchrun, whose store serves several jobs."""

from __future__ import annotations

import os
import socket
from contextlib import suppress
from typing import Final

from flodl_tw.launch.host_name import Reservation
from flodl_tw.launch.rendezvous import Rendezvous
from flodl_tw.net.peer_uid import is_local_address
from flodl_tw.storage.job_dir import JobDirectory

HEALTH_REQUEST: Final = b"GET /healthz HTTP/1.0\r\n\r\n"
HEALTH_SECS: Final = 5.0
MAX_REPLY_BYTES: Final = 4096


class EndpointClaim:
    """Tells the launchers on one machine apart, even if none has bound the port yet. Keep it until the job ends."""

    def __init__(self, directory: JobDirectory) -> None:
        self._directory = directory
        self._job, self._port = Reservation(), Reservation()

    def needs_free_port(self, job: Rendezvous) -> bool:
        """Return whether the launcher of another job on this machine has the endpoint. This call blocks."""
        if job.endpoint is None:
            return False
        host, port = job.endpoint
        # A second launcher of the same job is a spare or a replacement, and may use another name for this machine.
        if not self._job.reserve(port, job.run_id, os.geteuid()) or not job.can_move:
            return False
        with suppress(OSError, UnicodeError):
            addresses = (str(info[4][0]) for info in socket.getaddrinfo(host, port, type=socket.SOCK_STREAM))
            if address := next(filter(is_local_address, addresses), None):
                return self._is_taken(address, port, job.run_id)
        return False

    def _is_taken(self, address: str, port: int, run_id: str) -> bool:
        try:
            with socket.create_connection((address, port), HEALTH_SECS) as sock, sock.makefile("rb") as reply:
                sock.sendall(HEALTH_REQUEST)
                health = reply.read(MAX_REPLY_BYTES)
        except ConnectionRefusedError:
            return not self._port.reserve(port)
        # This job's own launcher holds no reservation if it has replaced the first one, or is from an older release.
        own = (job.job_id for job in self._directory.read_records(lambda line: None) if job.aliases[:1] == (run_id,))
        # A separate controller has no job ID.
        return b'"job_id"' in health and not any(job_id.encode() in health for job_id in own)
