"""Threaded host name resolution."""

from __future__ import annotations

import errno
import socket
import threading
from collections.abc import Callable
from typing import Any
from unittest.mock import MagicMock, patch

from twisted.internet.address import IPv4Address, IPv6Address
from twisted.internet.defer import CancelledError
from twisted.internet.endpoints import HostnameEndpoint
from twisted.internet.error import DNSLookupError
from twisted.internet.interfaces import IHostnameResolver, IHostResolution, IReactorFromThreads
from twisted.internet.protocol import Factory, Protocol
from twisted.trial.unittest import SynchronousTestCase
from zope.interface import alsoProvides
from zope.interface.verify import verifyObject

from flodl_tw.net.resolver import MAX_ADDRESSES, ThreadResolver, use_thread_resolver
from tests.unit.agent.links import ManualReactor, entries

UNKNOWN = socket.gaierror(socket.EAI_NONAME, "Name or service not known")


class ResolverTestCase(SynchronousTestCase):
    def setUp(self) -> None:
        self.reactor = ManualReactor()
        self.lookups: list[str] = []
        self.response: Callable[[], list[Any]] = lambda: entries("10.0.0.1")
        self.resolver = ThreadResolver(self.reactor, self.getaddrinfo)
        self.reactor.installNameResolver(self.resolver)

    def getaddrinfo(self, host: str, port: None, **options: Any) -> list[Any]:
        self.assertEqual((port, options), (None, {"type": socket.SOCK_STREAM}))
        self.lookups.append(host)
        return self.response()

    def fails(self, error: Exception) -> None:

        def response() -> list[Any]:
            raise error

        self.response = response


class UsableAddressTests(SynchronousTestCase):
    def resolve(self, code, *hosts):
        """Return the addresses that the installed resolver finds if IPv6 sockets fail with the error ``code``."""
        create_socket = MagicMock()
        connect = create_socket.return_value.__enter__.return_value.connect
        if code is not None:
            failing_call = create_socket if code == errno.EAFNOSUPPORT else connect
            failing_call.side_effect = OSError(code, "failed")
        infos = [(socket.AF_INET6 if ":" in host else socket.AF_INET, 0, 0, "", (host, 0)) for host in hosts]
        reactor = ManualReactor()
        alsoProvides(reactor, IReactorFromThreads)
        use_thread_resolver(reactor)
        with patch("socket.socket", create_socket), patch("socket.getaddrinfo", return_value=infos):
            found = reactor.nameResolver.look_up("localhost")
            reactor.run_thread_callback()
        return self.successResultOf(found)

    def test_ipv6_address_is_omitted_without_ipv6(self):
        for code in (errno.EAFNOSUPPORT, errno.EADDRNOTAVAIL, errno.ENETUNREACH):
            self.assertEqual(self.resolve(code, "127.0.0.2", "::1"), ["127.0.0.2"])

    def test_ipv6_address_is_kept_if_it_may_work(self):
        for code in (None, errno.EPERM, errno.EMFILE):
            self.assertEqual(self.resolve(code, "::1", "127.0.0.2"), ["::1", "127.0.0.2"])

    def test_only_address_is_kept_so_that_its_error_is_reported(self):
        self.assertEqual(self.resolve(errno.EADDRNOTAVAIL, "::1"), ["::1"])


class LookUpTests(ResolverTestCase):
    def test_addresses_are_ordered_deduplicated_and_limited(self) -> None:
        self.response = lambda: entries("::1", "10.0.0.2", "10.0.0.1", "10.0.0.2", *(f"10.0.1.{n}" for n in range(9)))
        found = self.resolver.look_up("gpu-a")
        self.reactor.run_thread_callback()
        response = self.successResultOf(found)
        self.assertEqual(response[:4], ["::1", "10.0.0.2", "10.0.0.1", "10.0.1.0"])
        self.assertEqual(len(response), MAX_ADDRESSES)

    def test_link_local_address_keeps_its_scope(self) -> None:
        self.response = lambda: [(socket.AF_INET6, socket.SOCK_STREAM, 6, "", ("fe80::1", 0, 0, 3))]
        found = self.resolver.look_up("gpu-a")
        self.reactor.run_thread_callback()
        self.assertEqual(self.successResultOf(found), ["fe80::1%3"])

    def test_ip_literal_skips_lookup(self) -> None:
        for address in ("10.0.0.9", "::1", "fe80::1%lo"):
            self.assertEqual(self.successResultOf(self.resolver.look_up(address)), [address])
        self.assertEqual(self.lookups, [])

    def test_concurrent_lookups_are_shared_but_not_cached(self) -> None:
        for address in ("10.0.0.1", "10.0.0.2"):
            self.response = lambda address=address: entries(address)
            found = [self.resolver.look_up("gpu-a") for _ in range(3)]
            self.reactor.run_thread_callback()
            self.assertEqual([self.successResultOf(each) for each in found], [[address]] * 3)
        self.assertEqual(self.lookups, ["gpu-a"] * 2)

    def test_different_names_have_separate_lookups(self) -> None:
        found = [self.resolver.look_up(name) for name in ("gpu-a", "gpu-b")]
        for _ in found:
            self.reactor.run_thread_callback()
        self.assertEqual(sorted(self.lookups), ["gpu-a", "gpu-b"])
        for each in found:
            self.successResultOf(each)

    def test_lookup_error_reaches_all_callers(self) -> None:
        for error, fragment in (
            (UNKNOWN, "Name or service not known"),
            (UnicodeError("label too long"), "invalid host name"),
        ):
            self.fails(error)
            found = [self.resolver.look_up("gpu-a") for _ in range(2)]
            self.reactor.run_thread_callback()
            for each in found:
                self.assertIn(fragment, str(self.failureResultOf(each, OSError).value))

    def test_cancellation_does_not_affect_other_callers(self) -> None:
        first, second = self.resolver.look_up("gpu-a"), self.resolver.look_up("gpu-a")
        first.cancel()
        self.failureResultOf(first, CancelledError)
        self.reactor.run_thread_callback()
        self.assertEqual(self.successResultOf(second), ["10.0.0.1"])

    def test_lookup_uses_daemon_thread(self) -> None:
        before = threading.enumerate()
        release = threading.Event()
        self.addCleanup(release.set)

        def slow() -> list[Any]:
            release.wait(60)
            return entries("10.0.0.1")

        self.response = slow
        found = self.resolver.look_up("gpu-a")
        threads = [thread for thread in threading.enumerate() if "gpu-a" in thread.name and thread not in before]
        self.assertEqual([thread.daemon for thread in threads], [True])
        release.set()
        self.reactor.run_thread_callback()
        self.successResultOf(found)


class EndpointTests(ResolverTestCase):
    def resolved(self, kinds: Any = None) -> list[Any]:
        calls: list[Any] = []

        class Receiver:
            resolutionBegan = calls.append  # noqa: N815  Twisted's names
            addressResolved = calls.append  # noqa: N815

            def resolutionComplete(self) -> None:  # noqa: N802
                calls.append("complete")

        receiver: Any = Receiver()
        self.resolver.resolveHostName(receiver, "gpu-a", 7, kinds)
        self.reactor.run_thread_callback()
        return calls

    def test_receiver_gets_addresses_then_completion(self) -> None:
        verifyObject(IHostnameResolver, self.resolver)
        self.response = lambda: entries("::1", "10.0.0.1")
        addresses = [IPv6Address("TCP", "::1", 7), IPv4Address("TCP", "10.0.0.1", 7)]
        for kinds, calls in ((None, addresses), ([IPv6Address], addresses[:1]), ([IPv4Address], addresses[1:])):
            resolution, *rest = self.resolved(kinds)
            verifyObject(IHostResolution, resolution)
            self.assertEqual(resolution.name, "gpu-a")
            self.assertEqual(rest, [*calls, "complete"])

    def test_unknown_name_completes_without_addresses(self) -> None:
        self.fails(UNKNOWN)
        self.assertEqual(self.resolved()[1:], ["complete"])

    def test_endpoint_tries_addresses_concurrently(self) -> None:
        self.response = lambda: entries("10.0.0.1", "::1")
        conn = HostnameEndpoint(self.reactor, "gpu-a", 5).connect(Factory.forProtocol(Protocol))
        self.reactor.run_thread_callback()
        self.reactor.advance(0.3)
        self.assertEqual(self.reactor.pending_addresses(), ["10.0.0.1", "::1"])
        transport = self.reactor.take()
        self.addCleanup(transport.handle.close)
        self.assertIs(self.successResultOf(conn).transport, transport)
        self.assertEqual(self.reactor.pending_addresses(), [])

    def test_endpoint_fails_on_unknown_name_or_cancellation(self) -> None:
        self.fails(UNKNOWN)
        endpoint = HostnameEndpoint(self.reactor, "gpu-a", 5)
        unknown, cancelled = (endpoint.connect(Factory.forProtocol(Protocol)) for _ in range(2))
        cancelled.cancel()
        self.failureResultOf(cancelled)
        self.reactor.run_thread_callback()
        self.failureResultOf(unknown, DNSLookupError)
