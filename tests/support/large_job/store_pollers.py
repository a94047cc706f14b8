"""Ranks that check a key of the store every second, as ProcessGroupNCCL's heartbeat monitor does.

They use plain sockets outside the reactor, because Twisted clients would need as much CPU as the controller.
"""

from __future__ import annotations

import socket
import struct
from collections import Counter
from collections.abc import Callable, Sequence

from twisted.internet.interfaces import IReactorTime

from flodl_tw.core.store.wire import VALIDATE_MAGIC, Opcode
from tests.support.large_job.host import Host

KEY = b"/default_pg/exception_dump"
VALIDATE = struct.pack("<BI", Opcode.VALIDATE, VALIDATE_MAGIC)
CHECK = struct.pack("<BQQ", Opcode.CHECK, 1, len(KEY)) + KEY
NOT_READY = b"\1"


class Poller:
    """One rank's connection."""

    def __init__(self, sock: socket.socket) -> None:
        self.sock = sock
        self.replies = 0
        self._has_sent = False

    def poll(self) -> None:
        """Send the next query. Raise BlockingIOError if the last one is unanswered, or OSError if it failed."""
        if self._has_sent:
            if (reply := self.sock.recv(16)) != NOT_READY:
                raise ConnectionError(f"it replied {reply!r}")
            self.replies += 1
        self.sock.send(CHECK if self._has_sent else VALIDATE + CHECK)
        self._has_sent = True


class StorePollers:
    """Keeps a connection for each live rank. ``connect`` returns a non-blocking socket from the given machine."""

    def __init__(self, clock: IReactorTime, hosts: Sequence[Host], connect: Callable[[int], socket.socket]) -> None:
        self.failures = Counter[str]()
        self.replies = 0
        self._clock = clock
        self._hosts = hosts
        self._connect = connect
        self._pollers: list[dict[tuple[int, int], Poller]] = [{} for _ in hosts]
        for machine in range(len(hosts)):
            clock.callLater(machine / len(hosts), self._poll_host, machine)

    def count_unserved_ranks(self) -> int:
        """Return the number of live ranks that have not received a reply."""
        return sum(
            rank not in pollers or not pollers[rank].replies
            for host, pollers in zip(self._hosts, self._pollers, strict=True)
            for rank in host.live_ranks
        )

    def _poll_host(self, machine: int) -> None:
        self._clock.callLater(1, self._poll_host, machine)
        live_ranks = self._hosts[machine].live_ranks
        pollers = self._pollers[machine]
        for rank in pollers.keys() - live_ranks:
            pollers.pop(rank).sock.close()
        for rank in live_ranks - pollers.keys():
            pollers[rank] = Poller(self._connect(machine))
        for rank, poller in list(pollers.items()):
            try:
                poller.poll()
            except BlockingIOError:
                pass
            except OSError as error:
                pollers.pop(rank).sock.close()
                # torch connects again only if its handshake fails.
                if poller.replies:
                    self.failures[f"the store ({error})"] += 1
            else:
                self.replies += bool(poller.replies)
