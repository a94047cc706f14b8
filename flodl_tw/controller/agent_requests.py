"""Sends requests to agents and reassembles their replies, with limits on size, number and time."""

from __future__ import annotations

from collections.abc import Callable, Coroutine, Mapping
from contextlib import suppress
from itertools import count
from typing import Any, Final, TypeVar

from twisted.internet import defer
from twisted.internet.defer import CancelledError, Deferred, DeferredSemaphore
from twisted.internet.interfaces import IReactorTime

from flodl_tw.core.errors import WireError
from flodl_tw.core.json_fields import Fields, ShapeError, decode_object
from flodl_tw.core.membership.ledger import Member
from flodl_tw.core.redaction import redact_secrets
from flodl_tw.core.run.run import Run
from flodl_tw.core.sanitize import make_printable
from flodl_tw.core.wire.negotiation import Feature
from flodl_tw.core.wire.requests import MAX_RESPONSE_BYTES, ReplyChunk, Request, decode_base64

TIMEOUT_SECS: Final = 8  # Includes the time in the queue.
MAX_IN_FLIGHT: Final = 256
MAX_ERROR_CHARS: Final = 200
Key = TypeVar("Key")
Reply = TypeVar("Reply")


class AgentRequestError(Exception):
    """A request failed. The message is for the operator."""


REPLY_ERRORS: Final = (AgentRequestError, ShapeError, WireError)
"""The exceptions that sending a request or reading its reply can raise."""


class AgentRequests:
    def __init__(self, clock: IReactorTime) -> None:
        self._clock = clock
        self._ids = count(1)
        self._slots = DeferredSemaphore(MAX_IN_FLIGHT)
        self._pending: dict[tuple[Member, int], tuple[Request, bytearray, Deferred[None]]] = {}

    async def send(
        self,
        run: Run,
        member: Member,
        name: str,
        rank: int = 0,
        offset: int = 0,
        *,
        backend: str = "",
        address: str = "",
        port: int = 0,
        timeout: float | None = None,
    ) -> Fields:
        """Return the reply to a request about the current round. Raise AgentRequestError or ShapeError."""
        if Feature.REQUESTS not in member.offer.options.features:
            raise AgentRequestError("the host's agent does not support this; use flodl-tw join 0.2.0 or later")
        request = Request(next(self._ids), name, run.rounds.number, rank, offset, backend, address, port)
        timeout = timeout or TIMEOUT_SECS
        exchange = Deferred.fromCoroutine(self._exchange(run, member, request))
        try:
            reply = Fields(decode_object(await exchange.addTimeout(timeout, self._clock), "the reply"))
        except defer.TimeoutError:
            raise AgentRequestError(f"the host did not reply within {timeout:g} s") from None
        if "error" in reply:
            raise AgentRequestError(make_printable(redact_secrets(reply.get_str("error")), MAX_ERROR_CHARS))
        return reply

    async def _exchange(self, run: Run, member: Member, request: Request) -> bytes:
        await self._slots.acquire()
        _, data, complete = self._pending[member, request.id] = request, bytearray(), Deferred[None]()
        try:
            link = run.links.get(member)
            if link is None or run.round is None or not run.round.has_assigned(member):
                raise AgentRequestError("the host is not connected to a running round")
            link.send_extension(request)
            await complete
            return bytes(data)
        finally:
            del self._pending[member, request.id]
            # Releasing directly would recurse through the queue if its requests fail immediately.
            self._clock.callLater(0, self._slots.release)

    def handle_chunk(self, member: Member, chunk: ReplyChunk) -> None:
        """Add a chunk to its reply. Ignore it if the request has already failed."""
        if (member, chunk.id) not in self._pending:
            return
        _, data, complete = self._pending[member, chunk.id]
        data += decode_base64(chunk.data)
        if len(data) > MAX_RESPONSE_BYTES:
            complete.errback(AgentRequestError(f"the host's reply exceeds {MAX_RESPONSE_BYTES} bytes"))
        elif chunk.last:
            complete.callback(None)

    def repeat(self, run: Run, member: Member) -> None:
        """Send a host's pending requests again, because it has resumed its session on a new connection."""
        for (target, _), (request, data, _) in self._pending.items():
            if target is member:
                data.clear()
                run.links.send(member, request)

    def handle_disconnect(self, member: Member) -> None:
        for (target, _), (_, _, complete) in list(self._pending.items()):
            if target is member:
                complete.errback(AgentRequestError("the host disconnected"))


async def collect_replies(
    requests: Mapping[Key, Coroutine[Any, Any, Fields]], read: Callable[[Fields], Reply]
) -> dict[Key, Reply]:
    """Send requests concurrently, and return the valid replies."""
    pending = {key: Deferred.fromCoroutine(request) for key, request in requests.items()}
    replies = {}
    try:
        for key, reply in pending.items():
            with suppress(*REPLY_ERRORS):
                replies[key] = read(await reply)
    except CancelledError:
        for reply in pending.values():
            reply.addErrback(lambda failure: None).cancel()
        raise
    return replies
