"""The protocol factory for HTTP connections on the controller's port. It loads the web server lazily."""

from __future__ import annotations

from collections.abc import Callable
from functools import cached_property, partial
from typing import TYPE_CHECKING

from zope.interface import implementer

from flodl_tw.controller.controller import Controller
from flodl_tw.limits import MAX_LISTENERS, MAX_RESPONSES
from flodl_tw.mux.factory import MuxFactory
from flodl_tw.mux.interfaces import IChannel, IChannelFactory
from flodl_tw.mux.peeker import Peeker
from flodl_tw.storage.run_archive import RunArchive
from flodl_tw.web.access import AccessPolicy
from flodl_tw.web.notifier import EventNotifier

if TYPE_CHECKING:
    from flodl_tw.web.event_stream import EventStreams


@implementer(IChannelFactory)
class StatusFactory:
    """State shared by all HTTP connections. See ``StatusResource`` for the arguments."""

    def __init__(
        self,
        mux: MuxFactory,
        controller: Controller,
        access: AccessPolicy,
        join_endpoint: Callable[[], str | None] = lambda: None,
        past_runs: RunArchive | None = None,
    ) -> None:
        self._mux = mux
        self._controller = controller
        self._join_endpoint = join_endpoint
        self._access = access
        self._past_runs = past_runs
        self.notifier = EventNotifier(mux.clock, controller.journal)
        self._streams: EventStreams | None = None

    async def close(self) -> None:
        """Send the final state, and let open dashboards read the last output. Call this while the port is open."""
        self.notifier.close()
        # The hosts of a run that goes on must not reconnect to this controller instead of its successor.
        if self._streams is not None and self._controller.run.state.has_ended:
            await self._streams.linger()

    def warm_up(self) -> None:
        """Load the web server (about 0.2 s), so that the first request does not have to."""
        self._protocol  # noqa: B018  evaluates the cached property

    def buildProtocol(self, peeker: Peeker) -> IChannel:
        return self._protocol(peeker)

    @cached_property
    def _protocol(self) -> Callable[[Peeker], IChannel]:
        # Deferring these imports halves the time until the controller listens.
        from twisted.web.server import Site

        from flodl_tw.web.connection import StatusProtocol
        from flodl_tw.web.in_flight import InFlightResponses
        from flodl_tw.web.resource import MAX_HELD, StatusResource

        # Ranks may use three quarters of the descriptors. These shares leave some for hosts and new requests.
        capacity = self._mux.capacity.max_connections
        in_flight = InFlightResponses(min(MAX_RESPONSES, max(1, capacity // 8)))
        status = StatusResource(
            self._controller,
            self._mux,
            self.notifier,
            self._access,
            self._join_endpoint,
            self._past_runs,
            max_held=min(MAX_HELD, capacity // 16),
            max_listeners=min(MAX_LISTENERS, max(1, capacity // 32)),
        )
        self._streams = status.streams
        return partial(StatusProtocol, Site(status.app.resource(), reactor=self._mux.clock), in_flight)
