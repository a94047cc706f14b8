"""Asks agents who has opened a connection to the store."""

from __future__ import annotations

from itertools import count

from twisted.internet.defer import Deferred

from flodl_tw.core.membership.ledger import Member
from flodl_tw.core.run.control_links import ControlLink
from flodl_tw.core.wire.store_clients import ClientAnswer, ClientQuery


class ClientQueries:
    """A query has no timeout, because a slow agent must not cost its ranks their connections."""

    def __init__(self) -> None:
        self._ids = count(1)
        self._pending: dict[Member, dict[int, Deferred[bool]]] = {}

    def ask(self, member: Member, link: ControlLink, address: str, port: int, destination: str) -> Deferred[bool]:
        """Fire with whether the client is the job's, or with False once a host without a session has disconnected."""
        query = ClientQuery(next(self._ids), address, port, "" if destination == member.offer.dialed else destination)
        waiting = self._pending.setdefault(member, {})
        answer = waiting[query.id] = Deferred[bool](lambda _: waiting.__delitem__(query.id))
        link.send_extension(query)
        return answer

    def handle_answer(self, member: Member, answer: ClientAnswer) -> None:
        # The client may have left.
        if (waiting := self._pending.get(member, {}).pop(answer.id, None)) is not None:
            waiting.callback(answer.is_own)

    def handle_disconnect(self, member: Member) -> None:
        waiting = self._pending.pop(member, {})
        while waiting:
            _, answer = waiting.popitem()
            answer.callback(False)
