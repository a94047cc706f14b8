"""Helpers for reading requests and writing responses."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Final, Protocol, cast, runtime_checkable

from twisted.internet.defer import Deferred
from twisted.internet.interfaces import IConsumer, IPushProducer, ITransport
from twisted.web.http import NO_CONTENT, NOT_MODIFIED
from twisted.web.iweb import IRequest
from zope.interface import implementer

from flodl_tw.core.addresses import classify
from flodl_tw.core.json_fields import encode_json
from flodl_tw.core.tokens import VIEW_PARAMETER
from flodl_tw.mux.interfaces import IChannel
from flodl_tw.mux.peeker import Peeker
from flodl_tw.web.auth import PROXY_HEADERS, SIGNATURE_SCHEME, AuthRequest, SignedRequest

JSON: Final = b"application/json"
COMMON_HEADERS: Final = {b"cache-control": b"no-cache", b"connection": b"close"}
ANY_ORIGIN: Final = {b"access-control-allow-origin": b"*"}
"""Lets a page from any origin read the response."""
CHUNK_BYTES: Final = 16 * 1024
STREAMING_THRESHOLD: Final = 64 * 1024
"""Larger bodies are sent in chunks, so that a stalled client buffers only one chunk."""


@runtime_checkable
class ResponseChannel(Protocol):
    def track_response(self, body: bytes) -> None:
        """Count the body as in flight until the connection closes."""

    def switch_channel(self, create_channel: Callable[[Peeker], IChannel]) -> None:
        """Detach the connection from twisted.web, freeing the request, and hand it to another protocol."""


class HasChannel(Protocol):
    """Declares ``request.channel`` for type checking, because IRequest omits it.

    The channel is None after a disconnect, and a plain HTTPChannel if a standard twisted.web Site serves the request.
    """

    channel: object


def _text(value: bytes | None) -> str | None:
    return None if value is None else value.decode("utf-8", "replace")


def _get_single_header(request: IRequest, name: bytes, if_repeated: str) -> str | None:
    values = request.requestHeaders.getRawHeaders(name, [])
    if len(values) > 1:
        return if_repeated
    return _text(values[0] if values else None)


def _get_arguments(request: IRequest, name: str) -> list[str]:
    return [value.decode("utf-8", "replace") for value in request.args.get(name.encode(), ())]


def read_body(request: IRequest) -> bytes:
    """Return the whole body, even if it has been read before."""
    request.content.seek(0)
    body: bytes = request.content.read()
    return body


def parse_auth_request(request: IRequest) -> AuthRequest:
    tokens = _get_arguments(request, "token")
    signed = None
    scheme, _, credential = (_text(request.getHeader(b"authorization")) or "").partition(" ")
    if scheme.lower() == "bearer":
        tokens.append(credential.strip())
    elif scheme.lower() == SIGNATURE_SCHEME.lower():
        signed = SignedRequest(credential.strip(), request.method, request.uri, read_body(request))

    return AuthRequest(
        address=classify(request.getClientAddress().host).text,
        host=_text(request.getHeader(b"host")),
        origin=_get_single_header(request, b"origin", "null"),
        fetch_site=_get_single_header(request, b"sec-fetch-site", "cross-site"),
        tokens=tuple(tokens),
        view_keys=tuple(_get_arguments(request, VIEW_PARAMETER)),
        signed=signed,
        proxy_header=next((name for name in PROXY_HEADERS if request.requestHeaders.hasHeader(name.encode())), None),
    )


def get_transport(request: IRequest) -> ITransport | None:
    """Return the request's connection, or None if it has closed."""
    return getattr(cast(HasChannel, request).channel, "transport", None)


def add_headers(request: IRequest, headers: Mapping[bytes, bytes]) -> None:
    """Add the headers, and keep any values that they already have."""
    for name, value in headers.items():
        request.responseHeaders.addRawHeader(name, value)


def response_headers(body: bytes, content_type: bytes = JSON) -> dict[bytes, bytes]:
    return {b"content-type": content_type, **COMMON_HEADERS, b"content-length": b"%d" % len(body)}


@implementer(IPushProducer)
class BodySender:
    """Writes a body as the client reads it. ``sent`` fires on completion or disconnect.

    A pull producer's Cooperator would form a reference cycle, keeping each stalled client's buffer until the next GC.
    """

    def __init__(self, request: IRequest, body: bytes) -> None:
        self.sent: Deferred[None] = Deferred()
        self._consumer = IConsumer(request)
        self._remaining = memoryview(body)
        self._paused = False
        self._consumer.registerProducer(self, True)
        self.resumeProducing()

    def resumeProducing(self) -> None:
        self._paused = False
        while self._remaining and not self._paused:
            chunk, self._remaining = self._remaining[:CHUNK_BYTES], self._remaining[CHUNK_BYTES:]
            self._consumer.write(bytes(chunk))
        if not self._remaining:
            self.stopProducing()

    def pauseProducing(self) -> None:
        self._paused = True

    def stopProducing(self) -> None:
        # Release the body now, because the request lives until the next GC.
        self._remaining = memoryview(b"")
        if not self.sent.called:
            self._consumer.unregisterProducer()
            self.sent.callback(None)


async def respond(request: IRequest, code: int, body: bytes, content_type: bytes = JSON) -> bytes | None:
    """Set the status and headers. Return a small body for Klein to write, or stream a large one."""
    request.setResponseCode(code)
    for name, value in response_headers(body, content_type).items():
        # Responses without a body have no Content-* headers.
        if code not in (NO_CONTENT, NOT_MODIFIED) or not name.startswith(b"content-"):
            request.setHeader(name, value)
    channel = cast(HasChannel, request).channel
    if isinstance(channel, ResponseChannel):
        channel.track_response(body)
    if len(body) <= STREAMING_THRESHOLD or request.method == b"HEAD":
        return body
    if channel is not None:
        await BodySender(request, body).sent
    return None


async def respond_json(request: IRequest, code: int, value: Mapping[str, object]) -> bytes | None:
    return await respond(request, code, encode_json(value).encode())
