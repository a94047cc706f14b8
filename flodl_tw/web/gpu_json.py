"""``GET /gpus.json``: GPU utilization and memory, requested from agents only on demand."""

from __future__ import annotations

from itertools import islice
from typing import Final

from twisted.internet.defer import Deferred

from flodl_tw.controller.agent_requests import AgentRequestError
from flodl_tw.controller.controller import Controller
from flodl_tw.core.json_fields import Fields, ShapeError
from flodl_tw.core.membership.ledger import Member
from flodl_tw.core.sanitize import format_value
from flodl_tw.core.wire.startup import read_text
from flodl_tw.util.one_shot import OneShot
from flodl_tw.web.auth import HttpError

DEFAULT_HOSTS: Final = 4
MAX_GPUS: Final = 64
CACHE_SECS: Final = 4
MAX_CACHED_HOSTS: Final = 32
MAX_CLIENTS: Final = 16
"""Every open dashboard polls the route, so it must leave most connections and request slots to operators."""


def _read_gpu(body: Fields) -> dict[str, object]:
    numbers = {key: body.get_optional(key, body.get_int) for key in ("index", "percent", "used_mib", "total_mib")}
    return {"name": read_text(body, "name"), **numbers}


class GpuJson:
    """Shares each host's reply between all clients for ``CACHE_SECS``."""

    def __init__(self, controller: Controller) -> None:
        self._controller = controller
        self._replies: dict[Member, OneShot[dict[str, object]]] = {}
        self._expires_at: dict[Member, float] = {}
        self._clients = 0

    async def read(self, host: str | None) -> dict[str, object]:
        """Return the GPUs of the named host, or else of the round's first hosts. Raise HttpError if refused."""
        for member, due in list(self._expires_at.items()):
            if due <= self._controller.clock.seconds():
                del self._replies[member], self._expires_at[member]
        members = self._select(host)
        if self._clients >= MAX_CLIENTS or len({*self._replies, *members}) > MAX_CACHED_HOSTS:
            raise HttpError(503, "too many GPU queries are in flight: try again later")
        replies = list(map(self._request, members))
        self._clients += 1
        try:
            return {"hosts": [await reply.wait() for reply in replies]}
        finally:
            self._clients -= 1

    def _select(self, host: str | None) -> list[Member]:
        run = self._controller.run
        if run.round is None or run.state.has_ended:
            return []
        if host is None:
            return list(islice(run.round.members, DEFAULT_HOSTS))
        if (member := run.ledger.member(host)) is None:
            raise HttpError(404, f"host {format_value(host)} has not joined: use a name from run.json")
        return [member]

    def _request(self, member: Member) -> OneShot[dict[str, object]]:
        if member not in self._replies:
            self._replies[member] = OneShot()
            Deferred.fromCoroutine(self._query(member)).addBoth(self._replies[member].fire)
        return self._replies[member]

    async def _query(self, member: Member) -> dict[str, object]:
        controller = self._controller
        try:
            reply = await controller.requests.send(controller.run, member, "gpus")
            gpus = list(map(_read_gpu, reply.get_objects("gpus")[:MAX_GPUS]))
            return {"host": member.host, "gpus": gpus, "error": None}
        except (AgentRequestError, ShapeError) as error:
            return {"host": member.host, "gpus": [], "error": str(error)}
        finally:
            self._expires_at[member] = controller.clock.seconds() + CACHE_SECS
