"""HTTP connections: one request each, with size limits and an overall deadline on top of twisted.web's parser."""

from __future__ import annotations

from collections.abc import Callable
from http import HTTPStatus
from urllib.parse import unquote_to_bytes

from twisted.internet.address import IPv4Address, IPv6Address
from twisted.internet.error import ConnectionDone
from twisted.internet.interfaces import IConsumer
from twisted.python.failure import Failure
from twisted.web.http import HTTPChannel
from twisted.web.http_headers import Headers
from twisted.web.server import Request, Site
from zope.interface import implementer

from flodl_tw.core.close_reasons import DropReason
from flodl_tw.core.json_fields import encode_json
from flodl_tw.limits import MAX_BODY, MAX_CHECK_BODY, MAX_HEAD, MAX_START_LINE
from flodl_tw.mux.interfaces import IChannel
from flodl_tw.mux.peeker import Peeker
from flodl_tw.net.sockets import limit_unsent_bytes
from flodl_tw.util.timers import after
from flodl_tw.web.in_flight import InFlightResponses
from flodl_tw.web.responses import response_headers


class StatusRequest(Request):
    """A request that reports its body size and completion to StatusProtocol, which enforces the limits."""

    channel: StatusProtocol

    def gotLength(self, length: int | None) -> None:
        # Twisted opens a temporary file if the length is unknown, but bodies here never exceed 64 KiB.
        super().gotLength(0 if length is None else length)

    def handleContentChunk(self, data: bytes) -> None:
        if self.channel.accept_body_bytes(len(data)):
            super().handleContentChunk(data)

    def process(self) -> None:
        # Klein puts the request in a reference cycle. Drop the transport so that its buffer is freed promptly.
        self.transport = None
        self.channel.mark_request_complete()
        if self.method == b"OPTIONS" and self.path == b"*":
            # Treat a server-wide OPTIONS request as one for the root.
            self.path = b"/"
        elif self.path == b"*" or self.path.startswith(b"//") or self.path[:4].lower() == b"/%2f":
            # Force a 404: Klein would route "//start" as "/start", and Twisted would handle "*" itself.
            self.path = b"/unknown"
        super().process()

    def getRequestHostname(self) -> bytes:
        """Ignore the Host header for routing, because werkzeug raises on some values."""
        return b"localhost"


@implementer(IChannel)
class StatusProtocol(HTTPChannel):
    """One HTTP connection. It has no factory and thus no access log, which would leak tokens in URLs.

    The deadline covers the whole request, because HTTPChannel's idle timeout never stops a client that trickles bytes.
    """

    requestFactory = StatusRequest  # noqa: N815  Twisted's name
    # Split on LF to distinguish a missing CR from an incomplete line.
    delimiter = b"\n"

    def __init__(self, site: Site, in_flight: InFlightResponses, peeker: Peeker) -> None:
        super().__init__()
        self.site = site
        self._in_flight = in_flight
        self._peeker = peeker
        self._reading = True
        self._responding = False
        self._start_line = b""
        self._lines = 0
        self._head_bytes = 0
        self._body_bytes = 0
        self._max_body = MAX_BODY
        self.MAX_LENGTH = MAX_START_LINE + 1
        self._clock = peeker.clock
        elapsed = self._clock.seconds() - peeker.first_byte_at
        self._deadline = after(self._clock, max(0.0, peeker.limits.request - elapsed), self._schedule_expiry)

    # Called by the transport and the peeker

    def dataReceived(self, data: bytes) -> None:
        if self._reading:
            super().dataReceived(data)

    def readConnectionLost(self) -> None:
        """Handle a half-close. A complete request still gets its response."""
        if self._reading:
            self._record_truncated()
            self._peeker.close()

    def connectionLost(self, reason: Failure = Failure(ConnectionDone())) -> None:  # noqa: B008  Twisted's signature
        if self._reading:
            self._record_truncated()
        self._in_flight.remove(self)
        super().connectionLost(reason)

    # HTTPChannel's parser hooks; each may refuse the request

    def lineReceived(self, line: bytes) -> bool:
        """Check a header line against the limits and parse it. Return True to stop reading."""
        line, ending = line[:-1], line[-1:]
        if not self._lines:
            self._set_start_line(line)
        self._lines += 1
        self._head_bytes += len(line) + 2
        # The next line may use the remaining bytes, including its CR LF.
        self.MAX_LENGTH = MAX_HEAD - self._head_bytes - 1
        if ending != b"\r":
            self._refuse(400, "request lines must end in CR LF")
        elif self._lines > self.maxHeaders:
            self._refuse(431, f"the request headers are over the limit of {self.maxHeaders} lines")
        else:
            super().lineReceived(line)
        return not self._reading

    def lineLengthExceeded(self, line: bytes) -> bool:  # noqa: N802  Twisted's name
        if self._lines:
            self._refuse(431, f"the request headers are over the limit of {MAX_HEAD} bytes")
        else:
            self._set_start_line(line)
            self._refuse(414, f"the request line is over the limit of {MAX_START_LINE} bytes")
        return True

    def headerReceived(self, line: bytes) -> bool:
        name, _, value = line.partition(b":")
        try:
            if name.lower() == b"content-length" and value.strip().isdigit():
                int(value)
            return bool(super().headerReceived(line))
        except ValueError:
            # int() rejects a Content-Length with thousands of digits. Older Twisted releases would send 400.
            self._refuse_body()
            return False

    def allHeadersReceived(self) -> None:
        if len(self.requests[-1].requestHeaders.getRawHeaders(b"host", [])) > 1:
            self._refuse(400, "the request has more than one Host")
        elif not _is_utf8(unquote_to_bytes(self._start_line)):
            self._refuse(400, "the request line is not UTF-8")
        elif (self.length or 0) > self._max_body:
            self._refuse_body()
        else:
            super().allHeadersReceived()

    def allContentReceived(self) -> None:
        if self._reading:
            super().allContentReceived()

    def checkPersistence(self, request: Request, version: bytes) -> bool:  # noqa: N802  Twisted's name
        return False

    def loseConnection(self) -> None:
        """Close after a response. A call during the request means that Twisted's parser has sent its own 400."""
        if self._reading:
            self._stop_reading()
            self._peeker.log_drop(DropReason.HTTP_400, "malformed HTTP request")
        super().loseConnection()
        if not self._responding:
            self._peeker.close()

    # Called by requests

    def getPeer(self) -> IPv4Address | IPv6Address:
        """Return the client's address, from the PROXY header if there is one. Unix sockets count as loopback."""
        return _address(self._peeker.peer, self._peeker.port or 0)

    def getHost(self) -> IPv4Address | IPv6Address:
        """Return the address that the client connected to. Unix sockets count as loopback."""
        return _address(*self._peeker.destination)

    def accept_body_bytes(self, count: int) -> bool:
        """Count body bytes, refuse the request if it is over the limit, and return whether to continue."""
        self._body_bytes += count
        if self._reading and self._body_bytes > self._max_body:
            self._refuse_body()
        return self._reading

    def mark_request_complete(self) -> None:
        self._stop_reading()
        self._responding = True
        self._peeker.mark_identified()

    def track_response(self, body: bytes) -> None:
        limit_unsent_bytes(self._peeker.transport)
        self._in_flight.add(self, body)

    def switch_channel(self, create_channel: Callable[[Peeker], IChannel]) -> None:
        IConsumer(self._peeker.transport).unregisterProducer()
        self.connectionLost()
        self._peeker.attach_channel(create_channel(self._peeker))

    def evict(self) -> None:
        self._peeker.drop(DropReason.UNREAD_RESPONSE, "HTTP response not read; evicted to make room for others")

    def _set_start_line(self, start_line: bytes) -> None:
        self._start_line = start_line
        target = start_line.split(b" ")[1:2]
        if target and target[0].partition(b"?")[0] == b"/check":
            # A hello needs a larger body. Only this exact spelling of the path gets it.
            self._max_body = MAX_CHECK_BODY

    def _refuse_body(self) -> None:
        self._refuse(413, f"the request's body is over the limit of {self._max_body} bytes")

    def _refuse(self, code: int, error: str) -> None:
        self._stop_reading()
        self._peeker.log_drop(DropReason[f"HTTP_{code}"], error)
        body = encode_json({"error": error}).encode()
        headers = Headers({name: [value] for name, value in response_headers(body).items()})
        self.writeHeaders(b"HTTP/1.1", b"%d" % code, HTTPStatus(code).phrase.encode(), headers)
        if not self._start_line.startswith(b"HEAD "):
            self.write(body)
        self.loseConnection()

    def _stop_reading(self) -> None:
        self._reading = False
        self._deadline.cancel()

    def _record_truncated(self) -> None:
        self._stop_reading()
        self._peeker.count_close(DropReason.CUT_OFF_REQUEST)

    def _schedule_expiry(self) -> None:
        # Wait one reactor iteration, so that data already received is read first.
        self._deadline = after(self._clock, 0, self._expire)

    def _expire(self) -> None:
        self._stop_reading()
        secs = self._peeker.limits.request
        self._peeker.drop(DropReason.REQUEST_DEADLINE, f"no complete HTTP request within {secs} s")


def _address(host: str, port: int) -> IPv4Address | IPv6Address:
    return (IPv6Address if ":" in host else IPv4Address)("TCP", host, port)


def _is_utf8(text: bytes) -> bool:
    try:
        text.decode("utf-8")
    except UnicodeDecodeError:
        return False
    return True
