"""Frees a host's GPUs from the ranks of its previous agent, before the next agent joins.

When an outage ends, the launcher logs in again at once. The previous agent learns that it has been removed only at its
next TCP retransmission, up to two minutes later. Each agent therefore listens on an abstract Unix socket. When its
successor connects, an agent that has ranks but no contact with the controller sends ``BUSY``, stops, and closes the
connection once they have exited. Any other agent closes it at once, because the controller waits for its ranks.

The successor's hello says whether the earlier ranks are known to be gone. If a job needs all its hosts, ranks do not
pause, so its next world would otherwise wait until the previous agent must have given up.
"""

from __future__ import annotations

import os
import socket
import zlib
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final, cast

from twisted.internet.defer import maybeDeferred
from twisted.internet.error import CannotListenError
from twisted.internet.interfaces import IReactorUNIX
from twisted.internet.protocol import Factory, Protocol

from flodl_tw.core.wire.extensions import STOP_GRACE
from flodl_tw.net.sockets import get_peer_credentials
from flodl_tw.util.reactor import IReactor

if TYPE_CHECKING:
    from flodl_tw.agent.round.worker_group import WorkerGroup

BUSY: Final = b"b"
REPLY_SECS: Final = 5.0
"""An agent that does not reply is frozen. Its guardian stops the ranks, and the controller waits for that."""
EXIT_SECS: Final = 120.0
"""Time for the ranks to free their GPUs after the grace period. An agent that freezes must not keep the host out."""


def format_address(controller: tuple[str, int], index: int) -> str:
    """Return the address for a line of the hostfile. Several lines can name one machine."""
    host, port = controller
    return f"\0flodl-tw-agent-{os.geteuid()}-{zlib.crc32(host.encode()):08x}-{port}-{index}"


def wait_for_previous_agent(
    address: str,
    log: Callable[[str], None],
    grace: float = STOP_GRACE,
    has_guardian: Callable[[], bool] = lambda: True,
) -> bool:
    """Block until the previous agent, if there is one, has no ranks that the controller has lost.

    Return whether its ranks are known to be gone. ``has_guardian`` returns whether its guardian may still be running.
    """
    with suppress(OSError), socket.socket(socket.AF_UNIX) as sock:
        sock.settimeout(REPLY_SECS)
        try:
            sock.connect(address)
        except ConnectionRefusedError:
            # The agent may have been killed, or have given up the address to a successor whose login has dropped.
            return not has_guardian()
        if _has_own_peer(sock) and sock.recv(1) == BUSY:
            log("waiting for its previous agent to stop the ranks from before the outage")
            sock.settimeout(grace + EXIT_SECS)
            sock.recv(1)
            return True
    return False


def _has_own_peer(sock: socket.socket) -> bool:
    """Return whether the peer belongs to this user. An abstract socket has no file permissions."""
    try:
        _, uid = get_peer_credentials(sock)
    except OSError:
        return False
    return uid == os.geteuid()


@dataclass(eq=False)
class SuccessorFactory(Factory):
    """Waits for one successor. ``stop`` must stop the agent, unless it is already stopping."""

    get_workers: Callable[[], WorkerGroup | None]
    stop: Callable[[], None]
    noisy = False

    def listen(self, reactor: IReactor, address: str) -> None:
        # A frozen agent keeps the address, and the job can run without this socket.
        with suppress(CannotListenError):
            self._port = cast(IReactorUNIX, reactor).listenUNIX(address, self, 1, 0o600, False)

    def buildProtocol(self, address: object) -> Protocol:
        return _SuccessorLink(self._admit_successor)

    def _admit_successor(self, transport: Any) -> None:
        # The successor needs the address as soon as the connection closes.
        maybeDeferred(self._port.stopListening).addCallback(lambda _: self._release_ranks(transport))

    def _release_ranks(self, transport: Any) -> None:
        workers = self.get_workers()
        if workers is None or not (workers.link.ended or workers.link.contact.is_cut_off):
            transport.loseConnection()
            return

        def close(result: object) -> object:
            transport.loseConnection()
            return result

        transport.write(BUSY)
        workers.done.addBoth(close)
        self.stop()


class _SuccessorLink(Protocol):
    def __init__(self, admit: Callable[[Any], None]) -> None:
        self._admit = admit

    def connectionMade(self) -> None:
        transport: Any = self.transport
        if _has_own_peer(transport.getHandle()):
            self._admit(transport)
        else:
            transport.loseConnection()
