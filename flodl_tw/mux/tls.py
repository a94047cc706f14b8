"""TLS termination on the shared port. The decrypted stream is routed like any other connection."""

from __future__ import annotations

from collections import deque
from typing import Any, Final, cast

from twisted.internet.interfaces import IReactorTime, ITCPTransport, ITransport
from twisted.internet.tcp import Server
from twisted.protocols.policies import WrappingFactory

from flodl_tw.core.sanitize import quote_name
from flodl_tw.core.tls import RANK_ALPN, ServerTls
from flodl_tw.core.wire.refusals import Refusal, RefusalCode
from flodl_tw.mux.peeker import Peeker
from flodl_tw.net.tls_context import ServerIdentity
from flodl_tw.net.tls_transport import TlsStream
from flodl_tw.net.transports import send
from flodl_tw.util.file_watcher import FileWatcher
from flodl_tw.util.io_thread import FileIoExecutor
from flodl_tw.util.timers import PendingCall, after, call_guarded

CERTIFICATE_POLL_SECS: Final = 5.0
TIME_BUDGET_SECS: Final = 0.002
"""Time per reactor iteration for processing ClientHellos, the expensive part of a handshake."""


class ServerTlsStream(TlsStream):
    """Server-side TLS. ``start_handshake`` processes the ClientHello, and ``release_response`` sends the reply."""

    _held: bytes | None = b""
    _hello: bytes | None = b""
    """Everything received before the first response is sent."""

    def feed_head(self, head: bytes) -> None:
        """Give OpenSSL the initial bytes that were read to detect TLS."""
        self._hello = head
        self._incoming.write(head)

    def start_handshake(self) -> None:
        self.dataReceived(b"")

    def release_response(self) -> None:
        """Send the buffered reply to the ClientHello, and stop buffering."""
        held, self._held = self._held, None
        # After a disconnect, the wrapped protocol no longer exists.
        if held and self.connected:
            self.send(self._raw, held)

    def dataReceived(self, data: bytes) -> None:
        if self._hello is not None:
            self._hello += data
        super().dataReceived(data)

    def send(self, raw: ITransport, data: bytes) -> None:
        if self._held is not None:
            self._held += data
            return
        hello, self._hello = self._hello, None
        if hello and self._tls.selected_alpn_protocol() == RANK_ALPN:
            peeker = cast(Peeker, self.wrappedProtocol)
            # Until the first response is sent, another controller can take over the handshake.
            if peeker.divert(raw, hello):
                return
        send(raw, data)


class TlsAcceptor:
    """Terminates TLS in small batches, so that a burst of handshakes does not block other connections."""

    def __init__(self, clock: IReactorTime, files: ServerTls, disk: FileIoExecutor) -> None:
        self._clock = clock
        self.identity = ServerIdentity(files)
        self.watcher = FileWatcher(clock, disk, files.certificate, CERTIFICATE_POLL_SECS, self.identity.refresh)
        self._streams: WrappingFactory[TlsStream] = WrappingFactory(None)
        self._queue: deque[tuple[Peeker, ServerTlsStream]] = deque()
        self._timer: PendingCall | None = None

    def unwrap(self, peeker: Peeker, head: bytes) -> None:
        if self._timer is None:
            self._timer = after(self._clock, 0, self._run_handshakes)
        raw = peeker.transport
        stream = ServerTlsStream(self._streams, peeker, self.identity.wrap_bio, connected=True)
        cast(Server, raw).protocol = stream
        peeker.transport = cast(ITCPTransport, stream)
        stream.makeConnection(raw)
        stream.feed_head(head)
        self._queue.append((peeker, stream))

    def check_host_certificate(self, transport: ITransport, host: str) -> Refusal | None:
        if not self.identity.requires_host_certificate:
            return None
        names = _get_names(transport.getPeerCertificate()) if isinstance(transport, TlsStream) else []
        if not names:
            hint = "run flodl-tw join with --tls-cert and --tls-key, and with --tls-ca or --tls-pin"
            return Refusal(RefusalCode.WRONG_CERTIFICATE, "a client certificate is required", hint)
        if host.lower() in (name.lower() for name in names):
            return None
        problem = f"its certificate is for {quote_name(', '.join(names))}"
        return Refusal(RefusalCode.WRONG_CERTIFICATE, problem, "set --host to one of these names")

    def close(self) -> None:
        self._queue.clear()
        if self._timer is not None:
            self._timer.cancel()

    def _run_handshakes(self) -> None:
        """Start queued handshakes back to back, then send their responses.

        A handshake takes 50% longer if the kernel, or a peer woken by a response, has used the CPU caches in between.
        """
        self._timer = None
        deadline = self._clock.seconds() + TIME_BUDGET_SECS
        started = []
        while self._queue and self._clock.seconds() < deadline:
            started.append(self._queue.popleft())
            call_guarded(started[-1][1].start_handshake)
        for peeker, stream in started:
            if stream.connected and not stream.disconnecting:
                # Time spent in the queue does not count against the deadline for the channel's magic bytes.
                peeker.restart_deadline()
            call_guarded(stream.release_response)
        if self._queue:
            self._timer = after(self._clock, 0, self._run_handshakes)


def _get_names(certificate: dict[str, Any]) -> list[str]:
    """Return the certificate's common name and DNS names."""
    subject = [value for part in certificate.get("subject", ()) for key, value in part if key == "commonName"]
    dns_names = [value for kind, value in certificate.get("subjectAltName", ()) if kind == "DNS"]
    return list(dict.fromkeys([*subject, *dns_names]))
