"""Name resolution in daemon threads. Twisted joins its thread pool on exit, so a hung lookup there would block it."""

from __future__ import annotations

import errno
import socket
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Final, Literal, cast

from twisted.internet.address import IPv4Address, IPv6Address
from twisted.internet.defer import Deferred, succeed
from twisted.internet.interfaces import (
    IAddress,
    IHostnameResolver,
    IHostResolution,
    IReactorFromThreads,
    IReactorPluggableNameResolver,
    IResolutionReceiver,
)
from twisted.python.failure import Failure
from zope.interface import implementer

from flodl_tw.core.addresses import is_address
from flodl_tw.util.threads import defer_to_daemon_thread

AddressInfo = tuple[object, object, object, object, tuple[object, ...]]
GetAddrInfo = Callable[..., Sequence[AddressInfo]]
MAX_ADDRESSES: Final = 8
"""Addresses returned per name. Trying more would delay the client for little benefit."""
_NO_IPV6_ERRORS: Final = (errno.EAFNOSUPPORT, errno.EADDRNOTAVAIL, errno.ENETUNREACH)
"""The errors of a machine that has no IPv6 support, no IPv6 address or no IPv6 route."""


def use_thread_resolver(reactor: object) -> None:
    resolver = ThreadResolver(IReactorFromThreads(reactor), find_usable_addresses)
    IReactorPluggableNameResolver(reactor).installNameResolver(resolver)


def find_usable_addresses(host: str, port: int | None, **options: int) -> Sequence[AddressInfo]:
    """Call ``getaddrinfo``, and omit the IPv6 addresses that this machine cannot use, unless there are no others.

    HostnameEndpoint reports only its last error, so such an address would hide that another refused the connection.
    AI_ADDRCONFIG is no substitute, because it ignores routes and the loopback interface.
    """
    entries = socket.getaddrinfo(host, port, **options)
    return [entry for entry in entries if _is_usable(entry)] or entries


def _is_usable(entry: AddressInfo) -> bool:
    family, *_, address = entry
    if family != socket.AF_INET6:
        return True
    try:
        # Connecting a UDP socket selects a route and a source address, but sends nothing.
        with socket.socket(socket.AF_INET6, socket.SOCK_DGRAM) as probe:
            probe.connect(address)
    except OSError as error:
        return error.errno not in _NO_IPV6_ERRORS
    return True


@implementer(IHostnameResolver)
class ThreadResolver:
    """A resolver in which concurrent requests for one name share a lookup."""

    def __init__(self, reactor: IReactorFromThreads, getaddrinfo: GetAddrInfo = socket.getaddrinfo) -> None:
        self._reactor = reactor
        self._getaddrinfo = getaddrinfo
        self._waiting: dict[str, list[Deferred[list[str]]]] = {}

    def look_up(self, host: str) -> Deferred[list[str]]:
        """Return a name's addresses in system order, or fail with OSError. Cancelling does not stop the thread."""
        if is_address(host):
            return succeed([host])
        # Once cancelled, a Deferred without a canceller ignores the late result.
        found: Deferred[list[str]] = Deferred()
        waiting = self._waiting.setdefault(host, [])
        waiting.append(found)
        if len(waiting) == 1:
            lookup = defer_to_daemon_thread(self._reactor, f"resolve {host}", lambda: self._resolve(host))
            lookup.addBoth(self._deliver, host)
        return found

    def _resolve(self, host: str) -> list[str]:
        try:
            entries = self._getaddrinfo(host, None, type=socket.SOCK_STREAM)
        except UnicodeError:
            raise OSError("invalid host name") from None
        return list(dict.fromkeys(_format_host(entry[4]) for entry in entries))[:MAX_ADDRESSES]

    def _deliver(self, result: list[str] | Failure, host: str) -> None:
        for found in self._waiting.pop(host):
            if isinstance(result, Failure):
                found.errback(result)
            else:
                found.callback(result)

    def resolveHostName(  # noqa: N802  Twisted's names
        self,
        resolutionReceiver: IResolutionReceiver,  # noqa: N803
        hostName: str,  # noqa: N803
        portNumber: int = 0,  # noqa: N803
        addressTypes: Sequence[type[IAddress]] | None = None,  # noqa: N803
        transportSemantics: str = "TCP",  # noqa: N803
    ) -> IHostResolution:
        """Resolve a name for Twisted. A failed lookup completes with no addresses."""

        def found(hosts: list[str]) -> None:
            for host in hosts:
                kind = IPv6Address if ":" in host else IPv4Address
                if addressTypes is None or kind in addressTypes:
                    protocol = cast(Literal["TCP", "UDP"], transportSemantics)
                    resolutionReceiver.addressResolved(kind(protocol, host, portNumber))

        lookup = self.look_up(hostName)
        resolution = Resolution(hostName, lookup.cancel)
        resolutionReceiver.resolutionBegan(resolution)
        lookup.addCallbacks(found, lambda _: None).addCallback(lambda _: resolutionReceiver.resolutionComplete())
        return resolution


@implementer(IHostResolution)
@dataclass(frozen=True)
class Resolution:
    name: str
    cancel: Callable[[], None]


def _format_host(address: tuple[object, ...]) -> str:
    """Return a socket address's host, including the scope that link-local addresses need."""
    scope = address[3] if len(address) > 3 else 0
    return f"{address[0]}%{scope}" if scope else str(address[0])
