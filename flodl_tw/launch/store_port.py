"""Chooses the port of rank 0's store for a world of one host, so that several such jobs can share a machine."""

from __future__ import annotations

import socket
from contextlib import suppress

from flodl_tw.agent.workers.environment import OWN_STORE_PORT
from flodl_tw.launch.host_name import Reservation


def _probe(port: int) -> int:
    """Return ``port``, or a free one for 0. Raise OSError if a server could not listen there."""
    with socket.socket() as probe:
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        probe.bind(("", port))
        return int(probe.getsockname()[1])


class StorePort(Reservation):
    """Holds the default port against other launchers, because rank 0 binds it only after its imports."""

    def choose(self, default: int = int(OWN_STORE_PORT)) -> int:
        """Return the default port, unless it is taken. Call before each round."""
        self.release()
        with suppress(OSError):
            if self.reserve("store", default):
                return _probe(default)
        with suppress(OSError):
            return _probe(0)
        return default
