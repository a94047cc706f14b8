"""Requests the stacks of a round's ranks from their agents."""

from __future__ import annotations

from collections import deque
from typing import Final

from twisted.internet.defer import Deferred

from flodl_tw.controller.agent_requests import REPLY_ERRORS
from flodl_tw.controller.controller import Controller
from flodl_tw.core.json_fields import Fields
from flodl_tw.core.membership.ledger import Member
from flodl_tw.core.status.stack_groups import StackGroups
from flodl_tw.core.wire.stacks import RankStack

MAX_RECENT_STACKS: Final = 16


class StackReader:
    """Reads the stacks in the replies to one request. Most hosts send the same few, which are sanitized only once."""

    def __init__(self) -> None:
        self._recent: deque[tuple[dict[str, object], RankStack]] = deque(maxlen=MAX_RECENT_STACKS)

    def read(self, body: Fields) -> RankStack:
        """Return a sanitized stack, or raise ShapeError."""
        values = {**body.values, "rank": None}
        for known, stack in self._recent:
            if known == values:
                return stack._replace(rank=body.get_int("rank"))
        stack = RankStack.from_json(body.values)
        self._recent.append((values, stack))
        return stack


async def request_stacks(controller: Controller, groups: StackGroups, only: int | None = None) -> None:
    """Add the stacks of all ranks of the current round, or of rank ``only``, to ``groups`` as the replies arrive."""
    run = controller.run
    assert run.round is not None
    reader = StackReader()

    async def collect(member: Member, missing: set[int]) -> None:
        try:
            reply = await controller.requests.send(run, member, "stacks")
            for group in reply.get_objects("groups"):
                ranks = missing.intersection(group.get_ints("ranks"))
                groups.add(member.host, ranks, reader.read(group.get_object("stack")))
                missing -= ranks
        except REPLY_ERRORS as error:
            groups.add_error(member.host, missing, str(error))
        else:
            groups.add_error(member.host, missing, "the process has exited")

    # In a large world, requests queue. The suspect's must be answered before a hang timeout stops the ranks.
    members = sorted(run.round.members.items(), key=lambda item: groups.suspect not in item[1])
    requests = [
        Deferred.fromCoroutine(collect(member, set(ranks) if only is None else {only}))
        for member, ranks in members
        if only is None or only in ranks
    ]
    for request in requests:
        await request
