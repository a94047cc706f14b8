"""Lets one-node jobs name the same c10d endpoint, as they can under torchrun, whose store serves several jobs."""

from __future__ import annotations

import os
import socket
from contextlib import closing, suppress
from typing import Final

from twisted.internet.interfaces import IReactorTime

from flodl_tw.agent.control.exchange import exchange
from flodl_tw.core.json_fields import ShapeError, decode_object
from flodl_tw.launch.host_name import Reservation
from flodl_tw.launch.rendezvous import Rendezvous
from flodl_tw.net.connector import create_endpoint
from flodl_tw.net.peer_uid import is_local_address

HEALTH_SECS: Final = 5.0
MAX_REPLY_BYTES: Final = 4096


class EndpointClaim:
    """Tells the launchers on one machine apart, even if none has bound the port yet. Keep it until the job ends."""

    def __init__(self, job: Rendezvous) -> None:
        self._job = job
        # A second launcher of the same job is a spare or a replacement, and may use another name for this machine.
        port = job.endpoint[1] if job.endpoint else None
        self._key = (port, job.run_id, os.geteuid())
        self._lead = Reservation()
        """Held by the job's first launcher, which alone may take a free port."""
        self._move = Reservation()
        """Held while the job runs on a free port."""
        self._port = Reservation()
        """Held by the job that is about to bind the endpoint."""
        self._is_leader = False

    def needs_free_port(self) -> bool:
        """Return whether the launcher of another job on this machine has the endpoint. This call blocks."""
        if self._job.endpoint is None:
            return False
        # Take the lead even if this launcher cannot move, so that no later launcher of the job does.
        is_leader = self._try_to_lead()
        if not is_leader or not self._job.can_move:
            return False
        host, port = self._job.endpoint
        with suppress(OSError, UnicodeError):
            addresses = (str(info[4][0]) for info in socket.getaddrinfo(host, port, type=socket.SOCK_STREAM))
            local = next(filter(is_local_address, addresses), None)
            if local and self._is_taken(local, port):
                return self._move.reserve("moved", *self._key)
        return False

    def can_host(self) -> bool:
        """Return False while another launcher runs this job on a free port. Call before binding the endpoint."""
        self._try_to_lead()
        is_free = self._move.reserve("moved", *self._key)
        self._move.release()
        return is_free

    def _try_to_lead(self) -> bool:
        self._is_leader = self._is_leader or self._lead.reserve(*self._key)
        return self._is_leader

    def _is_taken(self, address: str, port: int) -> bool:
        try:
            return "job_id" in _fetch_health(address, port)
        except ConnectionRefusedError:
            return not self._port.reserve(port)


async def is_controller_separate(clock: IReactorTime, address: tuple[str, int]) -> bool:
    """Return whether the server is a flodl-tw controller that belongs to no launcher."""
    endpoint = create_endpoint(clock, *address, HEALTH_SECS)
    reply = await exchange(clock, endpoint, b"GET /healthz HTTP/1.0\r\n\r\n", lambda data: b"}" in data, HEALTH_SECS)
    return b'"alive"' in reply and b'"job_id"' not in reply


def _fetch_health(address: str, port: int) -> dict[str, object]:
    """Return the response to ``GET /healthz``. It is empty if the server is not a controller."""
    # Imported here, because only a one-node job needs it.
    from http.client import HTTPConnection, HTTPException

    with closing(HTTPConnection(address, port, HEALTH_SECS)) as connection:
        try:
            connection.request("GET", "/healthz")
            return decode_object(connection.getresponse().read(MAX_REPLY_BYTES), "the response")
        except (HTTPException, ShapeError):
            return {}
