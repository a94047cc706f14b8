"""Decides by a connection's user whether its host may join.

A job of ``launch`` or ``run`` refuses another local user even with the token, and so also a sidecar proxy that runs as
another user.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Final

from flodl_tw.core.wire.refusals import Refusal, RefusalCode
from flodl_tw.mux.peeker import Peeker
from flodl_tw.net.peer_uid import UNKNOWN_USER, Peer

OTHER_USERS_JOB: Final = Refusal(RefusalCode.NOT_THE_OWNER, "the job belongs to another user", "choose another port")
HINT: Final = (
    "give the controller and its hosts one --token-file, "
    "or start it with --open-admission to admit any tunneled or remote host"
)
PROBLEMS_WITHOUT_TOKEN: Final = {
    Peer.OTHER_USER: "the controller belongs to another user of its machine",
    Peer.UNKNOWN: UNKNOWN_USER,
    Peer.REMOTE: "the controller has no token, so it admits only hosts on its own machine",
}


@dataclass(frozen=True, slots=True)
class OwnerCheck:
    is_job: bool = False
    open_admission: bool = False
    admits_local_users: bool = False
    """Whether hosts may join through sshd, under accounts that look like any other local user."""
    machine_token: bytes | None = field(default=None, repr=False)
    """A second token that proves the owner."""

    def find_refusal(self, peeker: Peeker, token: bytes | None) -> Refusal | None:
        """Return why a host may not join, or None. It has proved that it holds ``token``, if the controller has one."""
        if token is not None:
            return OTHER_USERS_JOB if self.is_job and peeker.identify() is Peer.OTHER_USER else None
        if self.open_admission:
            return None

        peer = peeker.identify()
        if peer in (Peer.OWNER, Peer.NO_SOCKET) or (self.admits_local_users and peer is not Peer.REMOTE):
            return None
        return Refusal(RefusalCode.NOT_THE_OWNER, PROBLEMS_WITHOUT_TOKEN[peer], HINT)
