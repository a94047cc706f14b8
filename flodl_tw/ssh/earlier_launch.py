"""Delays a job while an earlier launch of the same command has ranks here, but no contact with its controller.

Those ranks train on through the outage, and then save, so both jobs would write the same files. Each agent listens on
an abstract Unix socket whose name starts with its user, directory and program. An agent in that state answers every
connection with the longest time for which its ranks can remain. Any other agent closes it without an answer.

Hosts wait only before a job's first round, and the wait does not count toward the join timeout. It lasts at most the
earlier job's ``--outage-timeout``, its grace period and 250 s. If that job's launcher has received a stop signal, its
agents count as cut off too, and the limit is the grace period plus 250 s.

The earlier job may be healthy, so a query never changes it. ``previous_agent`` handles the agents of one controller.
"""

from __future__ import annotations

import math
import os
import re
import socket
import time
import zlib
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final, NamedTuple, cast

from twisted.internet.error import CannotListenError
from twisted.internet.interfaces import IReactorUNIX
from twisted.internet.protocol import Factory, Protocol

from flodl_tw.agent.control.contact import RECENT_SECS
from flodl_tw.agent.workers import guardian
from flodl_tw.core.outage import compute_max_wait
from flodl_tw.net.sockets import get_peer_credentials, read_tcp_status
from flodl_tw.ssh.previous_agent import EXIT_SECS, REPLY_SECS
from flodl_tw.util import proc
from flodl_tw.util.reactor import IReactor

if TYPE_CHECKING:
    from flodl_tw.agent.control.link import JoinLink
    from flodl_tw.agent.round.worker_group import WorkerGroup

POLL_SECS: Final = 0.5
MAX_REPLY_BYTES: Final = 10
BACKLOG: Final = 64


class CutOffAgent(NamedTuple):
    address: str
    pid: int
    max_secs: int


def format_prefix(directory: str, program: Sequence[str]) -> str:
    """Return the start of the socket names. The launcher's own options do not change which files the ranks write."""
    checksum = zlib.crc32(b"\0".join(map(os.fsencode, (directory, *program))))
    return f"flodl-tw-command-{os.geteuid()}-{checksum:08x}-"


def find_cut_off_agents(prefix: str) -> list[CutOffAgent]:
    agents = []
    for address in _list_addresses(prefix):
        with suppress(OSError):
            if agent := _query(address):
                agents.append(agent)
    return agents


def wait_for_agents(agents: Sequence[CutOffAgent], secs: float) -> bool:
    """Block until each agent has regained contact or has no ranks. Return False if that takes more than ``secs``."""
    deadline = time.monotonic() + secs
    while any(map(_may_have_lost_ranks, agents)):
        if time.monotonic() >= deadline:
            return False
        time.sleep(POLL_SECS)
    return True


def _may_have_lost_ranks(agent: CutOffAgent) -> bool:
    try:
        return _query(agent.address) is not None
    except ConnectionRefusedError:
        # If the user has killed the agent, its guardian lets the ranks save.
        return guardian.is_guarding(agent.pid)
    except OSError:
        return True


def _list_addresses(prefix: str) -> list[str]:
    try:
        names = proc.list_abstract_sockets()
    except OSError:
        return []
    return [f"\0{name}" for name in dict.fromkeys(names) if re.fullmatch(f"{prefix}[0-9a-f]+", name)]


def _query(address: str) -> CutOffAgent | None:
    """Return the agent at this address if it is cut off with ranks. Raise OSError if it does not respond."""
    with socket.socket(socket.AF_UNIX) as sock:
        sock.settimeout(REPLY_SECS)
        sock.connect(address)
        pid, uid = get_peer_credentials(sock)
        # An abstract socket has no file permissions, so any user can take such a name.
        reply = sock.recv(MAX_REPLY_BYTES) if uid == os.geteuid() else b""
    return CutOffAgent(address, pid, int(reply)) if reply.isdigit() else None


def _has_contact(link: JoinLink) -> bool:
    if link.ended or link.contact.is_cut_off:
        return False

    # After an outage, this announcement can come from the kernel of a launcher that has already exited.
    if link.contact.is_controller_leaving:
        return False

    # With --outage-timeout 0, nothing watches the connection before it times out.
    status = read_tcp_status(cast(Any, link.transport))
    return status is None or not status.is_unanswered or status.quiet_secs < RECENT_SECS


@dataclass(eq=False)
class LaterLaunchFactory(Factory):
    """Answers the queries of later launches."""

    get_workers: Callable[[], WorkerGroup | None]
    noisy = False

    def listen(self, reactor: IReactor, prefix: str) -> None:
        address = f"\0{prefix}{os.urandom(8).hex()}"
        # The job can run without this socket.
        with suppress(CannotListenError):
            self.port = cast(IReactorUNIX, reactor).listenUNIX(address, self, BACKLOG, 0o600, False)

    def buildProtocol(self, address: object) -> Protocol | None:
        workers = self.get_workers()
        if workers is None or _has_contact(workers.link):
            return None
        outage_secs = 0 if workers.link.ended else compute_max_wait(workers.link.contact.timeout_secs)
        return _Reply(math.ceil(outage_secs + workers.children.grace + EXIT_SECS))


class _Reply(Protocol):
    def __init__(self, secs: int) -> None:
        self._secs = secs

    def connectionMade(self) -> None:
        transport: Any = self.transport
        transport.write(b"%d" % self._secs)
        transport.loseConnection()
