"""Decides which processes at the address of a world's host may use the store.

Ranks unpickle the store's values, so a client can run code in them. On the controller's machine, the socket table shows
a client's user. On another host, only that host's agent can look, and the connection waits until it answers or leaves.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

from twisted.internet.defer import Deferred, succeed

from flodl_tw.controller.controller import Controller
from flodl_tw.core.membership.ledger import Member
from flodl_tw.core.store.world_store import WorldStore
from flodl_tw.mux.peeker import Peeker
from flodl_tw.net.peer_rank import is_rank_process
from flodl_tw.net.peer_uid import Peer, find_peer_socket, lacks_socket_table

NOT_THE_OWNER: Final = (
    "its process is not known to be the job's user's, root's or a rank's; if it is a rank in a container, "
    "run it as that user in the host's network, or admit the whole host with --advertise and its address"
)


def _can_identify_clients(member: Member) -> bool:
    return bool(member.offer.options.source_address)


@dataclass(frozen=True, slots=True)
class StoreAccess:
    controller: Controller
    admits_local_users: bool

    def list_witnesses(self, peeker: Peeker, store: WorldStore) -> list[Member] | None:
        """Return the hosts of which one must vouch for a client, or None if it needs nobody."""
        if peeker.authorized_store is store or store.is_advertised(peeker.address):
            return None

        members = store.list_members(peeker.address)
        looks_local = peeker.from_loopback or peeker.peer == peeker.destination[0]
        if not looks_local and all(map(_can_identify_clients, members)):
            # An agent's answer also holds on this machine, so the system calls that find that out are not needed.
            return members

        peer = peeker.identify()
        if peer is Peer.OWNER:
            return None
        if peer in (Peer.REMOTE, Peer.NO_SOCKET):
            return members if all(map(_can_identify_clients, members)) else None
        return self._list_local_witnesses(peeker, members)

    def _list_local_witnesses(self, peeker: Peeker, members: list[Member]) -> list[Member] | None:
        """Return the same for a client on this machine that is not known to be the owner's."""
        if self.admits_local_users or lacks_socket_table(peeker.transport):
            return None

        others = [member for member in members if not _can_identify_clients(member)]
        if others and self._belongs_to_member(peeker, others):
            return None
        return list(filter(_can_identify_clients, members))

    def _belongs_to_member(self, peeker: Peeker, members: list[Member]) -> bool:
        """Return whether a local client is a rank, or has the user of a host's connection, such as a proxy's user.

        Behind NAT on this machine, neither connection has a socket with the addresses that the controller sees.
        """
        client = find_peer_socket(peeker.transport)
        uid = None if client is None else client.uid
        links = filter(None, map(self.controller.run.links.get, members))
        return any(link.find_peer_uid() == uid for link in links) or is_rank_process(peeker.transport)

    def ask(self, peeker: Peeker, witnesses: list[Member]) -> Deferred[bool]:
        """Ask the hosts in turn, and fire with whether one of them knows the client."""
        links = self.controller.run.links
        connected = [member for member in witnesses if member in links]
        if not connected:
            return succeed(False)
        member, *others = connected
        destination, _ = peeker.destination
        answer = self.controller.clients.ask(member, links[member], peeker.peer, peeker.port or 0, destination)
        return answer.addCallback(lambda is_own: is_own or self.ask(peeker, others))
