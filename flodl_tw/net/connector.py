"""Connects to the controller, with retries and parallel attempts on all its addresses."""

from __future__ import annotations

import itertools
import os
import random
import socket
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import KW_ONLY, dataclass
from typing import Final, NoReturn, TypeVar, cast

from twisted.internet import error
from twisted.internet.defer import CancelledError, Deferred, FailureGroup, maybeDeferred, race
from twisted.internet.endpoints import HostnameEndpoint, TCP4ClientEndpoint, TCP6ClientEndpoint
from twisted.internet.interfaces import IProtocol, IProtocolFactory, IReactorTime, IStreamClientEndpoint
from twisted.internet.protocol import Factory, Protocol
from twisted.internet.task import deferLater
from twisted.python.failure import Failure

from flodl_tw.core.addresses import classify, format_endpoint, is_address
from flodl_tw.core.formatting import format_count
from flodl_tw.core.tls import ClientTls
from flodl_tw.net.resolver import ThreadResolver

ATTEMPTS: Final = 60
PAUSE_SECS: Final = 0.5
"""Average delay between attempts. FLODL_NET_TIMEOUT_SCALE does not apply."""
HEAD_START_SECS: Final = 0.3
"""Delay before the next address is tried in parallel."""
LOOK_UP_SECS: Final = 10
SUSPENDED_HINT: Final = "if you pressed Ctrl-Z, run fg or bg in that shell"
_LOOPBACK_LABELS: Final = frozenset({"localhost", "localhost4", "localhost6", "ip6-localhost", "ip6-loopback"})

ProtocolT = TypeVar("ProtocolT", bound=Protocol)
EndpointWrapper = Callable[[IStreamClientEndpoint], IStreamClientEndpoint]


def plaintext(endpoint: IStreamClientEndpoint) -> IStreamClientEndpoint:
    return endpoint


def create_tls_wrapper(trust: ClientTls | None, host: str, *, for_rank: bool = False) -> EndpointWrapper:
    """Return the TLS wrapper for ``host``. Raise SettingError if a file in ``trust`` is unusable.

    Set ``for_rank`` for connections that are tunneled for ranks.
    """
    if trust is None:
        return plaintext
    # Imported here because plaintext agents do not need it.
    from flodl_tw.net.tls_context import ClientTlsContext

    return ClientTlsContext(trust, host, for_rank=for_rank).wrap


def create_endpoint(reactor: object, host: str, port: int, secs: float) -> IStreamClientEndpoint:
    """Return an endpoint with a timeout of ``secs``.

    IP addresses bypass HostnameEndpoint, because its lookup would drop an IPv6 zone such as ``%eth0``.
    """
    if not is_address(host):
        return HostnameEndpoint(reactor, host, port, timeout=secs)
    return (TCP6ClientEndpoint if ":" in host else TCP4ClientEndpoint)(reactor, host, port, timeout=secs)


def is_loopback_host(host: str) -> bool:
    """Return whether ``host`` is a name or an address that means this machine on every machine."""
    with suppress(OSError, ValueError):
        # Expand short forms such as 127.1.
        host = socket.inet_ntoa(socket.inet_aton(host))
    with suppress(ValueError):
        address = classify(host)
        return address.loopback or address.text in ("0.0.0.0", "::")  # noqa: S104  Linux connects these to loopback.
    return not _LOOPBACK_LABELS.isdisjoint(host.lower().split("."))


class ConnectFailedError(Exception):
    """Connecting failed. The message gives the error for each address."""


def _raise_timeout(value: object, secs: float) -> NoReturn:
    raise OSError(f"timed out after {secs:g} s")


@dataclass
class Connector:
    """A retrying connector. ``attempts`` is the total number of tries; ``connect_secs`` is the timeout per address."""

    reactor: IReactorTime
    host: str
    port: int
    _: KW_ONLY
    attempts: int
    connect_secs: float
    log: Callable[[str], None]
    resolver: ThreadResolver
    jitter: Callable[[], float] = random.random
    wrap: EndpointWrapper = plaintext
    timeout: float | None = None
    """Seconds after which no attempt starts. If set, it replaces ``attempts``."""
    on_resolved: Callable[[Sequence[str]], object] = lambda addresses: None

    async def connect(self, factory: Factory[ProtocolT]) -> ProtocolT:
        """Return a connected protocol. Raise ``ConnectFailedError`` if every attempt fails."""
        endpoint = format_endpoint(self.host, self.port)
        started = self.reactor.seconds()
        limit = f"{self.attempts} times" if self.timeout is None else f"{self.timeout:g} s"
        last_reason = None
        for attempt in itertools.count(1):
            if attempt > 1:
                await deferLater(self.reactor, PAUSE_SECS * (0.5 + self.jitter()))
            try:
                return cast(ProtocolT, await self._try_once(factory, self.on_resolved))
            except ConnectFailedError as exc:
                reason = str(exc)
            if reason != last_reason:
                last_reason = reason
                self.log(f"cannot connect to {endpoint} yet ({reason}); trying up to {limit}")
            if self.timeout is None:
                is_last_attempt = attempt >= self.attempts
            else:
                is_last_attempt = self.reactor.seconds() >= started + self.timeout
            if is_last_attempt:
                break
        attempts = format_count(attempt, "attempt")
        raise ConnectFailedError(f"cannot connect to {endpoint} after {attempts} ({last_reason})")

    async def connect_once(self, factory: Factory[ProtocolT]) -> ProtocolT:
        """Try to connect once. Skip ``on_resolved``, which ``flodl-tw launch`` uses to start a local controller."""
        return cast(ProtocolT, await self._try_once(factory, lambda addresses: None))

    async def _try_once(self, factory: IProtocolFactory, on_resolved: Callable[[Sequence[str]], object]) -> IProtocol:
        """Race staggered connections to all addresses. Unlike HostnameEndpoint, keep the error of each."""
        try:
            addresses = await self.resolver.look_up(self.host).addTimeout(LOOK_UP_SECS, self.reactor, _raise_timeout)
        except OSError as exc:
            raise ConnectFailedError(f"cannot resolve {self.host!r}: {exc.strerror or exc}") from None
        await maybeDeferred(on_resolved, addresses)
        attempts = [self._connect(factory, address, HEAD_START_SECS * index) for index, address in enumerate(addresses)]
        try:
            _, protocol = await race(attempts)
        except FailureGroup as group:
            if any(failure.check(CancelledError, error.ConnectingCancelledError) for failure in group.failures):
                raise CancelledError from None
            reasons = [
                f"{ip}: {describe_connect_error(failure)}"
                for ip, failure in zip(addresses, group.failures, strict=True)
            ]
            # Sort so that round-robin DNS does not change the message.
            raise ConnectFailedError("; ".join(sorted(reasons))) from None
        return protocol

    def _connect(self, factory: IProtocolFactory, address: str, wait: float) -> Deferred[IProtocol]:
        endpoint = self.wrap(create_endpoint(self.reactor, address, self.port, self.connect_secs))
        if not wait:
            return endpoint.connect(factory)
        return deferLater(self.reactor, wait).addCallback(lambda _: endpoint.connect(factory))


def describe_connect_error(failure: Failure) -> str:
    """Return the reason in words. Twisted's own texts can contain the representation of a Failure."""
    exc = failure.value
    if isinstance(exc, error.ConnectError) and isinstance(exc.osError, int):
        return os.strerror(exc.osError).lower()
    if isinstance(exc, error.TimeoutError):
        return "timed out"
    if isinstance(exc, error.ConnectError) and any(isinstance(each, Failure) for each in exc.args):
        # After an ICMP error, epoll reports only a hang-up, and Twisted does not read the socket's error.
        return "refused or unreachable"
    if isinstance(exc, error.ConnectionClosed):
        return "the connection was closed"
    if isinstance(exc, OSError) and exc.strerror:
        return exc.strerror.lower()
    return failure.getErrorMessage() or type(exc).__name__
