"""A TLS transport built on the standard ``ssl`` module.

Twisted's pyOpenSSL transport costs three times as much per read and write, which makes a store query
five times slower than in plaintext.
"""

from __future__ import annotations

import contextlib
import ssl
from collections.abc import Callable, Iterable
from typing import Any, cast

from twisted.internet.defer import Deferred
from twisted.internet.error import ConnectionDone
from twisted.internet.interfaces import (
    IConsumer,
    IHalfCloseableDescriptor,
    IProducer,
    IProtocol,
    IProtocolFactory,
    IPushProducer,
    IReadWriteDescriptor,
    ISSLTransport,
    IStreamClientEndpoint,
    ITCPTransport,
    ITransport,
)
from twisted.protocols.policies import ProtocolWrapper, WrappingFactory
from twisted.python.failure import Failure
from zope.interface import directlyProvides, implementer

from flodl_tw.net.transports import IStream, UncleanEof

WrapBio = Callable[[ssl.MemoryBIO, ssl.MemoryBIO], ssl.SSLObject]
"""Creates a connection's SSLObject from its incoming and outgoing buffers."""
PeerVerifier = Callable[[ssl.SSLObject], None]
"""Verifies the peer after the handshake, and raises ssl.SSLError to reject it."""


@implementer(ISSLTransport, ITCPTransport, IConsumer, IPushProducer, IReadWriteDescriptor, IHalfCloseableDescriptor)
class TlsStream(ProtocolWrapper):
    """A TLS wrapper that buffers writes until the peer has been verified.

    Pass ``connected=True`` to upgrade a protocol whose ``makeConnection`` has already been called.
    """

    def __init__(
        self,
        factory: WrappingFactory[Any],
        wrapped: IProtocol,
        wrap_bio: WrapBio,
        verify_peer: PeerVerifier = lambda connection: None,
        *,
        connected: bool = False,
    ) -> None:
        super().__init__(factory, wrapped)
        self._incoming = ssl.MemoryBIO()
        self._outgoing = ssl.MemoryBIO()
        self._tls = wrap_bio(self._incoming, self._outgoing)
        self._verify_peer = verify_peer
        self._is_wrapped_connected = connected
        self._unsent: list[bytes] | None = []
        """Writes buffered during the handshake; None after it."""
        self._producer: IProducer | None = None
        self._is_closed = False
        self._close_reason: Failure | None = None

    def makeConnection(self, transport: ITransport) -> None:
        # Otherwise the wrapper would report the interfaces of the underlying transport.
        directlyProvides(self, ISSLTransport)
        self.connected = 1
        self.transport = transport
        self._raw = cast(IStream, transport)
        if not self._is_wrapped_connected:
            self.wrappedProtocol.makeConnection(cast(ITransport, self))
        if not self._tls.server_side:
            self._handshake()

    def getPeerCertificate(self) -> dict[str, object]:
        """Return the peer's verified certificate in ``ssl`` format, or an empty dict."""
        return cast(dict[str, object], self._tls.getpeercert() or {})

    def dataReceived(self, data: bytes) -> None:
        if self._is_closed:
            return
        self._incoming.write(data)
        if self._unsent is None or self._handshake():
            self._read()

    def connectionLost(self, reason: Failure) -> None:  # type: ignore[override]
        # Without close_notify, an attacker may have truncated the stream.
        if reason.check(ConnectionDone) and not self._is_closed and not self.disconnecting:
            reason = Failure(UncleanEof())
        self._is_closed = True
        self.connected = 0
        self.wrappedProtocol.connectionLost(self._close_reason or reason)
        # Break the reference cycle so that OpenSSL's buffers are freed immediately.
        del self.wrappedProtocol

    def _handshake(self) -> bool:
        """Advance the handshake, and return whether it is complete."""
        try:
            self._tls.do_handshake()
            self._verify_peer(self._tls)
        except ssl.SSLWantReadError:
            self._flush()
            return False
        except ssl.SSLError as error:
            self._fail(error)
            return False
        unsent, self._unsent = self._unsent or [], None
        for data in unsent:
            self._tls.write(data)
        self._flush()
        if self._producer is not None:
            cast(IPushProducer, self._producer).resumeProducing()
        elif self.disconnecting:
            self._send_close_notify()
        return True

    def _read(self) -> None:
        """Deliver all complete records in one call, so that data written together is received together."""
        parts: list[bytes] = []
        at_eof = False
        read_error = None
        # OpenSSL may already hold the start of a record, and then returns that record in several reads.
        while not at_eof and (available := max(self._incoming.pending, self._tls.pending())):
            try:
                parts.append(self._tls.read(available))
                at_eof = not parts[-1]
            except ssl.SSLWantReadError:
                break
            except ssl.SSLError as error:
                at_eof = True
                read_error = error
        if self._outgoing.pending:
            # The peer requested a key update.
            self._flush()
        data = parts[0] if len(parts) == 1 else b"".join(parts)
        if data:
            self.wrappedProtocol.dataReceived(data)
        if read_error is not None:
            self._fail(read_error)
        elif at_eof and not self._is_closed:
            # The peer closed cleanly, even if it never receives our close_notify.
            self._close_reason = Failure(ConnectionDone())
            self._send_close_notify()

    def _fail(self, error: ssl.SSLError) -> None:
        """Send any pending TLS alert and close."""
        self._close_reason = Failure(error)
        self._flush()
        self._close()

    def write(self, data: bytes) -> None:
        has_finished_writing = self._is_closed or (self.disconnecting and self._producer is None)
        if has_finished_writing or not data:
            return
        if self._unsent is not None:
            self._unsent.append(data)
            if self._producer is not None:
                cast(IPushProducer, self._producer).pauseProducing()
            return
        try:
            self._tls.write(data)
        except ssl.SSLError as error:
            # This write replies to valid data, but a later record from the peer broke the session.
            self._fail(error)
            return
        self._flush()

    def writeSequence(self, data: Iterable[bytes]) -> None:  # noqa: N802
        self.write(b"".join(data))

    def loseConnection(self) -> None:
        """Close after all data is written and the producer has unregistered."""
        if self._is_closed or self.disconnecting:
            return
        self.disconnecting = True
        if self._unsent == []:
            self.abortConnection()
        elif self._unsent is None and self._producer is None:
            self._send_close_notify()

    def abortConnection(self) -> None:
        self._is_closed = True
        self.disconnecting = True
        self._raw.abortConnection()

    def registerProducer(self, producer: IProducer, streaming: bool) -> None:  # noqa: N802
        self._producer = producer
        self._raw.registerProducer(producer, streaming)

    def unregisterProducer(self) -> None:  # noqa: N802
        self._release_producer()
        if self.disconnecting and not self._is_closed and self._unsent is None:
            self._send_close_notify()

    def _flush(self) -> None:
        data = self._outgoing.read()
        if data:
            self.send(self._raw, data)

    def send(self, raw: ITransport, data: bytes) -> None:
        """Write encrypted records to the underlying transport."""
        raw.write(data)

    def _send_close_notify(self) -> None:
        # unwrap() raises until the peer's close_notify arrives. Do not wait for it.
        with contextlib.suppress(ssl.SSLError):
            self._tls.unwrap()
        self._flush()
        self._close()

    def _close(self) -> None:
        self._is_closed = True
        # A paused producer would keep the transport open.
        self._release_producer()
        self._raw.loseConnection()

    def _release_producer(self) -> None:
        producer, self._producer = self._producer, None
        if producer is not None:
            self._raw.unregisterProducer()


# WrappingFactory takes no type argument at run time in older Twisted releases.
class _TlsFactory(WrappingFactory):
    noisy = False

    def __init__(self, wrapped: IProtocolFactory, wrap_bio: WrapBio, verify_peer: PeerVerifier) -> None:
        super().__init__(wrapped)
        self._wrap_bio = wrap_bio
        self._verify_peer = verify_peer

    def buildProtocol(self, addr: object) -> TlsStream:
        return TlsStream(self, self.wrappedFactory.buildProtocol(addr), self._wrap_bio, self._verify_peer)


@implementer(IStreamClientEndpoint)
class TlsEndpoint:
    def __init__(self, raw: IStreamClientEndpoint, wrap_bio: WrapBio, verify_peer: PeerVerifier) -> None:
        self._raw = raw
        self._wrap_bio = wrap_bio
        self._verify_peer = verify_peer

    def connect(self, protocolFactory: IProtocolFactory) -> Deferred[IProtocol]:  # noqa: N803  Twisted's name
        """Connect without waiting for the handshake. Writes are buffered until it completes."""
        factory = _TlsFactory(protocolFactory, self._wrap_bio, self._verify_peer)
        connecting = cast("Deferred[TlsStream]", self._raw.connect(factory))
        return connecting.addCallback(lambda stream: stream.wrappedProtocol)
