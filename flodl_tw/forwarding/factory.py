"""Forwards plain TCP connections with ``splice_proxy``, and all others with ``transport_proxy``."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from twisted.internet import interfaces
from zope.interface import implementer

from flodl_tw.config.socket_options import tune
from flodl_tw.core.run.settings import ForwardSettings
from flodl_tw.forwarding.channel import ForwardedChannel
from flodl_tw.forwarding.splice_proxy import SpliceContext, SplicedConnection, is_plain_tcp
from flodl_tw.forwarding.transport_proxy import ForwardClientSide
from flodl_tw.limits import Limits
from flodl_tw.mux.interfaces import IChannel, IChannelContext, IChannelFactory
from flodl_tw.mux.peeker import Peeker
from flodl_tw.net import sockets
from flodl_tw.net.transports import SocketErrorMonitor


@implementer(IChannelFactory)
class ForwardFactory(ForwardedChannel):
    """Creates a proxy for each connection to a forwarded channel.

    ``splice_context`` is None if splice(2) cannot be used. Plain TCP then goes through Twisted transports too.
    """

    def __init__(
        self,
        mux: IChannelContext,
        reactor: interfaces.IReactorFDSet,
        name: str,
        backends: Sequence[str],
        splice_context: SpliceContext | None = None,
        settings: ForwardSettings | None = None,
        *,
        sends_proxy_header: bool = False,
    ) -> None:
        super().__init__(
            mux, reactor, name, backends, settings or ForwardSettings(), sends_proxy_header=sends_proxy_header
        )
        self._splice_context = splice_context
        self._client_limits: Limits | None = None
        self._monitor = SocketErrorMonitor(reactor)
        mux.at_close(self._monitor.stop)

    def extend_client_timeout(self) -> None:
        """Lengthen forwarded connections' TCP timeout, so that a dead host's control connection times out first."""
        limits = self.mux.limits
        # An idle connection's timeout counts from its last keepalive, up to keepalive_idle before the failure.
        # The join connection's timeout is checked once per keepalive_interval; the second interval is a margin.
        timeout = limits.link_stall + limits.keepalive_idle + 2 * limits.keepalive_interval
        self._client_limits = replace(limits, write_stall=max(limits.write_stall, timeout))

    def buildProtocol(self, peeker: Peeker) -> IChannel:
        if self._client_limits is not None and (sock := sockets.get_tcp_socket(peeker.transport)) is not None:
            tune(sock, self._client_limits)
        if self._splice_context is not None and is_plain_tcp(peeker.transport):
            return SplicedConnection(self, peeker, self._splice_context)
        return ForwardClientSide(self, peeker, self._monitor)
