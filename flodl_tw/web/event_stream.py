"""``GET /events``: the controller's event log as server-sent events."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any, Final, cast

from twisted.internet.defer import Deferred, DeferredList
from twisted.internet.interfaces import IPushProducer, ITransport
from twisted.python.failure import Failure
from zope.interface import implementer

from flodl_tw.core.close_reasons import DropReason
from flodl_tw.core.json_fields import encode_json
from flodl_tw.mux.factory import MuxFactory
from flodl_tw.mux.interfaces import IChannel
from flodl_tw.mux.peeker import Peeker
from flodl_tw.net.sockets import limit_unsent_bytes
from flodl_tw.net.transports import IStream, send
from flodl_tw.util.one_shot import OneShot
from flodl_tw.util.timers import create_loop
from flodl_tw.web.notifier import EventNotifier
from flodl_tw.web.responses import COMMON_HEADERS

HEARTBEAT_SECS: Final = 15
LINGER_SECS: Final = 2
"""The time that a stopping controller gives its pages to read the ranks' last output."""
CHUNK_BYTES: Final = 16 * 1024
MAX_CACHED_CHUNKS: Final = 64
# nginx buffers responses by default, which would delay events indefinitely.
_HEADERS: Final = {b"content-type": b"text/event-stream", b"x-accel-buffering": b"no", **COMMON_HEADERS}
_HEARTBEAT: Final = b":\n\n"


def encode_head(extra_headers: Mapping[bytes, bytes]) -> bytes:
    headers = {**_HEADERS, **extra_headers}
    return b"HTTP/1.1 200 OK\r\n" + b"".join(b"%s: %s\r\n" % pair for pair in headers.items()) + b"\r\n"


def encode_event(name: str, data: dict[str, object], seq: int | None = None) -> bytes:
    return (
        f"id: {seq}\n" if seq is not None else ""
    ).encode() + f"event: {name}\ndata: {encode_json(data)}\n\n".encode()


class EventStreams:
    """The set of connected event stream clients. ``render_run`` returns ``run.json``."""

    def __init__(
        self, mux: MuxFactory, notifier: EventNotifier, max_streams: int, render_run: Callable[[], bytes]
    ) -> None:
        self._render_run = render_run
        self.max_streams = max_streams
        self._streams: dict[EventStream, None] = {}
        self._notifier = notifier
        self._clock = mux.clock
        self._is_waiting = False
        self._chunks: dict[int, tuple[int, bytes]] = {}
        """Encoded chunks by preceding sequence number, cached because most clients need the same ones."""
        self._heartbeat = create_loop(mux.clock, self._send_heartbeats)

    @property
    def is_full(self) -> bool:
        return len(self._streams) >= self.max_streams

    @property
    def seq(self) -> int:
        return self._notifier.journal.seq

    def add(self, stream: EventStream) -> None:
        self._streams[stream] = None
        if not self._heartbeat.running:
            self._heartbeat.start(HEARTBEAT_SECS, now=False)
        self._wait()

    def remove(self, stream: EventStream) -> None:
        self._streams.pop(stream, None)
        if not self._streams and self._heartbeat.running:
            self._heartbeat.stop()
        stream.closed.fire(None)

    def linger(self) -> Deferred[object]:
        """Fire once the clients that asked for it have closed their streams, or after ``LINGER_SECS``."""
        closing = [stream.closed.wait() for stream in self._streams if stream.is_awaited and not stream.paused]
        waiting: Deferred[Any] = DeferredList(closing, consumeErrors=True)
        return waiting.addTimeout(LINGER_SECS, self._clock, lambda result, secs: None) if closing else waiting

    def chunk_after(self, seq: int) -> tuple[int, bytes]:
        """Return the next chunk of events after ``seq``, as (last sequence number, data)."""
        cached = self._chunks.get(seq)
        if cached is not None and (cached[0] == self.seq or len(cached[1]) >= CHUNK_BYTES):
            return cached
        missed = self._notifier.journal.since(seq)
        if missed is None:
            return self.seq, encode_event("gap", {"seq": self.seq}, self.seq)
        last = seq
        data = bytearray()
        for event in missed:
            last = event.seq
            data += encode_event(event.payload.NAME, event.as_json(), event.seq)
            if len(data) >= CHUNK_BYTES:
                break
        if len(self._chunks) >= MAX_CACHED_CHUNKS:
            self._chunks.clear()
        self._chunks[seq] = last, bytes(data)
        return self._chunks[seq]

    def _wait(self) -> None:
        if not self._is_waiting:
            self._is_waiting = True
            self._notifier.wait().addCallback(self._broadcast)

    def _broadcast(self, _: None) -> None:
        self._is_waiting = False
        if self._streams:
            self._wait()
        for stream in list(self._streams):
            stream.send_pending()
        if self._notifier.is_closed:
            self._send_final()

    def _send_final(self) -> None:
        """Send the last ``run.json``, because the port closes before clients could request it."""
        if streams := [stream for stream in self._streams if stream.wants_final and not stream.paused]:
            event = b"event: final\ndata: %s\n\n" % self._render_run()
            for stream in streams:
                stream.write(event)

    def _send_heartbeats(self) -> None:
        for stream in list(self._streams):
            stream.send_heartbeat()


@implementer(IChannel, IPushProducer)
class EventStream:
    """One client's stream. ``seq`` is the last event sent to it, and ``head`` is from ``encode_head``."""

    _transport: IStream

    def __init__(
        self, streams: EventStreams, peeker: Peeker, seq: int, wants_final: bool, is_awaited: bool, head: bytes
    ) -> None:
        self.seq = seq
        self.wants_final = wants_final
        self.is_awaited = is_awaited
        self.closed: OneShot[None] = OneShot()
        self.paused = False
        self._stalled = False
        self._streams = streams
        self._peeker = peeker
        self._head = head

    def makeConnection(self, transport: ITransport) -> None:
        self._transport = cast(IStream, transport)
        self._transport.registerProducer(self, True)
        limit_unsent_bytes(transport)
        self._streams.add(self)
        send(transport, self._head + _HEARTBEAT)
        self.send_pending()

    def dataReceived(self, data: bytes) -> None:
        """Ignore data after the request."""

    def readConnectionLost(self) -> None:
        self._unsubscribe()
        self._peeker.close()

    def connectionLost(self, reason: Failure) -> None:
        self._streams.remove(self)

    def send_pending(self) -> None:
        while not self.paused and self.seq != self._streams.seq:
            self.seq, chunk = self._streams.chunk_after(self.seq)
            self.write(chunk)

    def write(self, data: bytes) -> None:
        send(self._transport, data)

    def send_heartbeat(self) -> None:
        """Send a heartbeat, or drop the client if it has read nothing since the previous one."""
        if not self.paused:
            self.write(_HEARTBEAT)
        elif self._stalled:
            self._peeker.log_drop(DropReason.UNREAD_RESPONSE, "the client is not reading its event stream")
            self._unsubscribe()
            self._transport.write(encode_event("dropped", {"seq": self.seq, "why": "client too slow: reconnect"}))
            self._peeker.close()
        self._stalled = self.paused

    # IPushProducer

    def pauseProducing(self) -> None:
        self.paused = True

    def resumeProducing(self) -> None:
        self.paused = False
        self._stalled = False
        if self._transport.disconnecting:
            # A closing transport waits until its producer is unregistered.
            self._unsubscribe()
        else:
            self.send_pending()

    def stopProducing(self) -> None:
        """Do nothing: ``connectionLost`` cleans up."""

    def _unsubscribe(self) -> None:
        self._streams.remove(self)
        self._transport.unregisterProducer()
