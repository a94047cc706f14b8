"""The upstream servers (backends) to which connections are forwarded: failover order and reachability."""

from __future__ import annotations

import os
from collections.abc import Sequence

from twisted.internet import interfaces
from twisted.internet.error import ConnectError, DNSLookupError
from twisted.internet.error import TimeoutError as ConnectTimeoutError
from twisted.logger import Logger
from twisted.python.failure import Failure

from flodl_tw.core.addresses import is_address, parse_backend
from flodl_tw.limits import SKIP_SECS
from flodl_tw.logs.rate_limit import RateCounter

_log = Logger()


class Backend:
    """A ``tcp:HOST:PORT`` or ``unix:PATH`` backend. Any other ``text`` raises ValueError."""

    def __init__(self, text: str) -> None:
        self.text = text
        self._parsed = parsed = parse_backend(text)
        self.address: tuple[str, int] | None = None
        """The host and port, if the host is numeric and unscoped and so needs no resolution."""
        if not isinstance(parsed, str) and "%" not in parsed[0] and is_address(parsed[0]):
            self.address = parsed
        self.last_error: str | None = None
        """The error of the last connection attempt, if it failed."""
        self.skipped_until = 0.0
        self.failures = RateCounter()
        self.is_failure_logged = False
        self.unlogged_failures = 0

    def create_endpoint(self, reactor: object) -> interfaces.IStreamClientEndpoint:
        # Imported lazily because it loads OpenSSL, which would slow down startup.
        from twisted.internet import endpoints

        if isinstance(self._parsed, str):
            return endpoints.UNIXClientEndpoint(reactor, self._parsed)
        host, port = self._parsed
        if not is_address(host):
            return endpoints.HostnameEndpoint(reactor, host, port)
        return (endpoints.TCP6ClientEndpoint if ":" in host else endpoints.TCP4ClientEndpoint)(reactor, host, port)


class BackendPool:
    def __init__(self, clock: interfaces.IReactorTime, channel: str, texts: Sequence[str]) -> None:
        self._clock = clock
        self._channel = channel
        self._all = [Backend(text) for text in texts]

    def list_candidates(self) -> list[Backend]:
        """Return the backends in configured order, with recently failed ones last."""
        now = self._clock.seconds()
        return sorted(self._all, key=lambda backend: backend.skipped_until > now)

    @property
    def count(self) -> int:
        return len(self._all)

    def unreachable(self) -> list[str]:
        """Describe each backend whose last connection attempt failed."""
        return [f"{backend.text}: {backend.last_error}" for backend in self._all if backend.last_error is not None]

    def record_success(self, backend: Backend) -> None:
        if backend.last_error is None:
            return
        backend.last_error = None
        backend.skipped_until = 0.0
        if backend.is_failure_logged:
            backend.is_failure_logged = False
            _log.info("{name} backend {endpoint} is reachable again", name=self._channel, endpoint=backend.text)

    def record_failure(self, backend: Backend, reason: str) -> None:
        now = self._clock.seconds()
        backend.last_error = reason
        backend.skipped_until = now + SKIP_SECS
        backend.unlogged_failures += 1
        if backend.failures.count(now) > 1:
            return
        backend.is_failure_logged = True
        count, backend.unlogged_failures = backend.unlogged_failures, 0
        _log.warn(
            "{name} backend {endpoint} is unreachable ({why}): {count} {action}; start the backend or correct --{name}",
            name=self._channel,
            endpoint=backend.text,
            why=reason,
            count="1 connection" if count == 1 else f"{count} connections",
            action="reset" if len(self.unreachable()) == self.count else "sent to other backends",
        )


def format_connect_failure(failure: Failure, seconds: float) -> str:
    if failure.check(ConnectTimeoutError):
        return format_connect_timeout(seconds)
    # Twisted's endpoint fails with ValueError for an invalid host name.
    if failure.check(DNSLookupError, ValueError):
        return "its name does not resolve"
    code = failure.value.osError if isinstance(failure.value, ConnectError) else None
    return os.strerror(code) if isinstance(code, int) else "connection failed"


def format_connect_timeout(seconds: float) -> str:
    return f"no response within {seconds:g} s"
