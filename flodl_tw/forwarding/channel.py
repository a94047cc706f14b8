"""A forwarded channel's backends, open connections and traffic counters."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Iterator, Sequence
from typing import NoReturn

from twisted.internet import interfaces
from twisted.internet.defer import Deferred
from twisted.internet.error import TimeoutError as ConnectTimeoutError
from twisted.internet.protocol import Protocol
from twisted.logger import Logger

from flodl_tw.core.close_reasons import DropReason, ForwardCloseReason
from flodl_tw.core.run.settings import ForwardSettings
from flodl_tw.core.wire.framing import MAGIC_BYTES
from flodl_tw.forwarding.backends import Backend, BackendPool
from flodl_tw.mux.interfaces import IChannelContext
from flodl_tw.mux.peeker import Peeker
from flodl_tw.net.factory import QuietFactory
from flodl_tw.util.one_shot import OneShot
from flodl_tw.util.timers import DeadlineQueue

_log = Logger()


class ForwardedChannel:
    def __init__(
        self,
        mux: IChannelContext,
        reactor: object,
        name: str,
        backends: Sequence[str],
        settings: ForwardSettings,
        *,
        sends_proxy_header: bool,
    ) -> None:
        self.name = name
        self.sends_proxy_header = sends_proxy_header
        self.mux = mux
        self.reactor = reactor
        self.backends = BackendPool(mux.clock, name, backends)
        self.idle: DeadlineQueue[ForwardedConnection] = mux.create_deadline_queue(
            mux.limits.forward_idle, ForwardedConnection.abort_if_idle
        )
        self.close_counts: Counter[ForwardCloseReason] = Counter()
        self._settings = settings
        self._open: set[ForwardedConnection] = set()
        self._closed_bytes_up = self._closed_bytes_down = 0
        self._empty: OneShot[None] | None = None

    @property
    def open_count(self) -> int:
        return len(self._open)

    @property
    def bytes_up(self) -> int:
        """Total bytes sent to backends since startup."""
        return self._closed_bytes_up + sum(forward.bytes_up for forward in self._open)

    @property
    def bytes_down(self) -> int:
        """Total bytes received from backends since startup."""
        return self._closed_bytes_down + sum(forward.bytes_down for forward in self._open)

    def admit(self, forward: ForwardedConnection) -> bool:
        """Register a connection and return True, or drop it if the channel is full."""
        limit = self._settings.most
        if len(self._open) >= limit:
            reason = f"the {self.name} channel has reached its limit of {limit} connections; raise --max-forwards"
            forward.peeker.drop(DropReason.CHANNEL_FULL, reason)
            return False
        self._open.add(forward)
        return True

    def record_close(self, forward: ForwardedConnection, reason: ForwardCloseReason) -> None:
        if forward not in self._open:
            return
        self._open.remove(forward)
        self.idle.stop(forward)
        self._closed_bytes_up += forward.bytes_up
        self._closed_bytes_down += forward.bytes_down
        self.close_counts[reason] += 1
        if self._settings.log:
            self._log_close(forward, reason)
        if self._empty is not None and not self._open:
            self._empty.fire(None)

    def _log_close(self, forward: ForwardedConnection, reason: ForwardCloseReason) -> None:
        _log.info(
            "{name} channel, {peer}: {end} after {seconds:.3f} s, {up} bytes to the backend, {down} back",
            name=self.name,
            peer=forward.peeker.endpoint,
            end=reason.value,
            seconds=self.mux.clock.seconds() - forward.opened_at,
            up=forward.bytes_up,
            down=forward.bytes_down,
        )

    def abort_all(self) -> None:
        """Reset every connection, because its round has ended."""
        for forward in list(self._open):
            forward.abort(ForwardCloseReason.OLD_ROUND)

    def when_empty(self) -> Deferred[None]:
        self._empty = self._empty or OneShot()
        if not self._open:
            self._empty.fire(None)
        return self._empty.wait()

    def connect(self, backend: Backend, protocol: Protocol) -> Deferred[interfaces.IProtocol]:
        """Connect a protocol to a backend through a Twisted endpoint, with the connect timeout."""
        factory = QuietFactory(lambda: protocol)
        attempt = backend.create_endpoint(self.reactor).connect(factory)
        return attempt.addTimeout(self.mux.limits.connect, self.mux.clock, _raise_timeout)


def _raise_timeout(result: object, seconds: float) -> NoReturn:
    raise ConnectTimeoutError


class ForwardedConnection(ABC):
    """One forwarded connection, using either splice or Twisted transports."""

    __slots__ = ("channel", "opened_at", "peeker", "untried")

    def __init__(self, channel: ForwardedChannel, peeker: Peeker) -> None:
        self.channel = channel
        self.peeker = peeker
        self.opened_at = channel.mux.clock.seconds()
        self.untried: Iterator[Backend] = iter(channel.backends.list_candidates())

    @property
    @abstractmethod
    def bytes_up(self) -> int:
        """Bytes sent to the backend, including the first four, which selected the channel."""

    @property
    @abstractmethod
    def bytes_down(self) -> int:
        """Bytes received from the backend."""

    @abstractmethod
    def abort(self, reason: ForwardCloseReason) -> None:
        """Reset each side that is connected."""

    def abort_no_backend(self) -> None:
        self.peeker.count_close(DropReason.BACKEND_UNREACHABLE)
        self.abort(ForwardCloseReason.NO_BACKEND)

    def abort_if_idle(self) -> None:
        """Reset the connection if neither side has sent anything after the four bytes that selected the channel."""
        if self.bytes_up > MAGIC_BYTES or self.bytes_down:
            return
        secs = self.channel.mux.limits.forward_idle
        reason = f"on the {self.channel.name} channel: no data after the first four bytes within {secs} s"
        self.peeker.log_drop(DropReason.IDLE_FORWARD, reason)
        self.abort(ForwardCloseReason.IDLE)
