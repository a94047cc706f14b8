"""Replays each host's join to flodl's launcher, which runs inside the ``--coordinator`` program.

With NCCL, the launcher listens on all interfaces. Joining there needs the round's salt, but its status page is open.

The variable that selects the launcher role is internal to flodl, so an untested release may not work. Wire versions 5
and 6, which flodl has not released, are refused.
"""

from __future__ import annotations

import os
from dataclasses import replace
from typing import Final, TypeVar

from twisted.internet.defer import DeferredQueue
from twisted.internet.endpoints import TCP4ClientEndpoint
from twisted.internet.error import ConnectError
from twisted.internet.interfaces import IReactorTime, ITCPTransport
from twisted.internet.protocol import Protocol, connectionDone
from twisted.internet.task import deferLater
from twisted.python.failure import Failure

from flodl_tw.core.addresses import LOOPBACK
from flodl_tw.core.errors import WireError
from flodl_tw.core.formatting import format_ranks
from flodl_tw.core.json_fields import Fields, ShapeError, decode_hex_object, encode_json
from flodl_tw.core.membership.world import LaunchSettings, RelaySettings, World
from flodl_tw.core.sanitize import make_printable
from flodl_tw.core.wire.join_client import JoinClient
from flodl_tw.core.wire.messages import Abort, Accept, Reject, WorldFormed
from flodl_tw.net.factory import QuietFactory

CONNECT_RETRY_SECS: Final = 0.02
MAX_REASON_CHARS: Final = 600
Message = TypeVar("Message")


class ReplayError(Exception):
    """flodl's launcher (the ``--coordinator`` program) did not accept the controller's hosts and rank assignments."""


class _HostLink(Protocol):
    """A connection on which the controller joins the ``--coordinator`` program on behalf of one host."""

    transport: ITCPTransport

    def __init__(self, host: str, client: JoinClient) -> None:
        self.client = client
        self._host = host
        self._messages: DeferredQueue[object] = DeferredQueue()

    def dataReceived(self, data: bytes) -> None:
        try:
            for message in self.client.feed(data):
                self._messages.put(message)
        except WireError as error:
            self._messages.put(Abort(f"invalid reply ({error})"))
            self.transport.abortConnection()

    def connectionLost(self, reason: Failure = connectionDone) -> None:
        self._messages.put(Abort("connection closed; use the same flodl release as on the hosts"))

    async def expect(self, kind: type[Message]) -> Message:
        """Return the next message, or raise ReplayError if it has another type."""
        message = await self._messages.get()
        if isinstance(message, kind):
            return message
        reason = message.reason if isinstance(message, Reject | Abort) else f"unexpected {type(message).__name__}"
        raise ReplayError(f"did not admit host {self._host!r}: {make_printable(reason, MAX_REASON_CHARS)}")


class WorldReplay:
    """Joins the ``--coordinator`` program on behalf of every host in a world, with one connection per host."""

    def __init__(self, reactor: IReactorTime, world: World) -> None:
        self._reactor = reactor
        self._world = world
        self._links: dict[str, _HostLink] = {}
        self._is_formed = False
        self._unsent_exits: list[tuple[str, int, int]] = []

    def launcher_environ(self, port: int, *, nccl: bool) -> dict[str, str]:
        """Return the environment variable that makes a flodl program the coordinator of this world."""
        size = self._world.world_size
        join = {
            "discovery": True,
            "min_rank_start": size,
            "target_ranks": size,
            "token": self._world.salt.hex(),
            # This binds the launcher to loopback. flodl refuses it with NCCL.
            "tunnel_only": not nccl,
        }
        controller = {"host": LOOPBACK, "port": port, "path": os.curdir, "join": join}
        return {
            "FLODL_INTERNAL_FULL_CLUSTER_JSON": encode_json({"controller": controller, "workers": []}).encode().hex()
        }

    async def form(self, port: int) -> LaunchSettings:
        """Send each host's join request to the ``--coordinator`` program, which expects hosts to join it directly.

        Return the settings that it chose for starting the ranks.
        """
        # The launcher assigns ranks in order of arrival, so hosts join one at a time.
        for member, ranks in self._world.assignments:
            link = _HostLink(member.host, JoinClient(member.offer.version, self._world.salt))
            await self._connect(link, port)
            self._links[member.host] = link
            link.transport.write(link.client.hello(member.offer.hello))
            accepted = (await link.expect(Accept)).ranks
            if accepted != tuple(ranks):
                raise ReplayError(
                    f"assigned {format_ranks(accepted)} to host {member.host!r}, not {format_ranks(ranks)}"
                )
        formed = [await link.expect(WorldFormed) for link in self._links.values()]
        self._is_formed = True
        for report in self._unsent_exits:
            self.report_exit(*report)
        try:
            return _read_launch_settings(formed[0], self._world.launch)
        except ShapeError as error:
            raise ReplayError(f"sent an invalid WorldFormed message: {error}") from None

    def report_exit(self, host: str, rank: int, code: int) -> None:
        """Report a rank's exit to the coordinator. ``rank`` is its number in the formed world."""
        if self._is_formed:
            link = self._links[host]
            link.transport.write(link.client.encode_exit(rank, code))
        else:
            self._unsent_exits.append((host, rank, code))

    def close(self) -> None:
        """Close every connection, so that the ``--coordinator`` program stops waiting for training to finish."""
        for link in self._links.values():
            link.transport.loseConnection()

    async def _connect(self, link: _HostLink, port: int) -> None:
        factory = QuietFactory(lambda: link)
        while not link.connected:
            try:
                await TCP4ClientEndpoint(self._reactor, LOOPBACK, port).connect(factory)
            except ConnectError:
                await deferLater(self._reactor, CONNECT_RETRY_SECS)


def _read_launch_settings(formed: WorldFormed, launch: LaunchSettings) -> LaunchSettings:
    envelope = Fields(decode_hex_object(formed.envelope_hex, "the envelope"))
    relay = None
    if formed.relay_spec_hex is not None:
        spec = Fields(decode_hex_object(formed.relay_spec_hex, "the relay specification"))
        relay = RelaySettings(spec.get_bool("data_channel"), spec.get_int("frame_ceiling_bytes", 0, 1 << 63))
    return replace(launch, relay=relay, rank_resources=envelope.get_bool("rank_resources"), has_coordinator=True)
