"""The store channel, which serves torch.distributed's store through ``core/store/session.py``.

The store protocol has no authentication, so clients are admitted by address and user, or by a header that their agent
signed.
"""

from __future__ import annotations

from collections import deque
from functools import partial
from typing import Final, cast
from weakref import ref

from twisted.internet.defer import CancelledError, Deferred
from twisted.internet.interfaces import IPushProducer, ITransport
from twisted.python.failure import Failure
from zope.interface import implementer

from flodl_tw.channels.store_access import NOT_THE_OWNER, StoreAccess
from flodl_tw.channels.store_monitor import StoreStallMonitor
from flodl_tw.controller.controller import Controller
from flodl_tw.core.close_reasons import DropReason
from flodl_tw.core.run.events import StoreNearlyFull
from flodl_tw.core.store.session import StoreEffects, StoreSession
from flodl_tw.core.store.world_store import WorldStore
from flodl_tw.mux.capacity import RAISE_LIMIT_HINT
from flodl_tw.mux.interfaces import IChannel, IChannelContext, IChannelFactory
from flodl_tw.mux.peeker import Peeker
from flodl_tw.net import sockets
from flodl_tw.net.transports import IStream, send
from flodl_tw.util.timers import call_guarded

CHUNK_BYTES: Final = 256 * 1024
"""Bytes per write. The next write waits until the transport has room."""
TIME_BUDGET_SECS: Final = 0.004
"""Total time per reactor iteration for clients with long replies or many queries."""
MAX_IMMEDIATE_WAKEUPS: Final = 256
"""Waiting clients that a query wakes immediately. The rest are woken in later reactor iterations."""
MAX_EARLY_BYTES: Final = 4096
"""Above this size, the queries of a client that its host has yet to identify stay in the kernel."""
KEPT_WORLDS: Final = 2
"""Number of worlds whose keys are kept for open connections: the current one and the last that used the store."""


def _is_member(peeker: Peeker, store: WorldStore) -> bool:
    return peeker.authorized_store is store or store.admits(peeker.address)


def _ignore_cancellation(failure: Failure) -> None:
    failure.trap(CancelledError)


@implementer(IChannelFactory)
class StoreFactory:
    def __init__(self, mux: IChannelContext, controller: Controller, *, admits_local_users: bool = False) -> None:
        self._mux = mux
        self._clock = mux.clock
        self._controller = controller
        # Weak references free an old world's keys when its last connection closes.
        self._worlds: deque[ref[WorldStore]] = deque()
        self._queued: deque[StoreProtocol] = deque()
        self._is_scheduled = False
        self.access = StoreAccess(controller, admits_local_users)
        self._stalls = StoreStallMonitor(mux, controller)
        mux.on_channel_full = self._record_refusal

    def buildProtocol(self, peeker: Peeker) -> StoreProtocol:
        return StoreProtocol(self, peeker)

    def admit(self, peeker: Peeker) -> WorldStore | None:
        """Return the store that the peer may use, or drop the connection and return None."""
        run = self._controller.run
        store = run.store
        if store is None:
            reason = "no world has formed yet"
        elif run.is_over:
            reason = "the world's hosts have all left"
        elif not _is_member(peeker, store):
            reason = store.refusal_reason
            if awaited := store.format_unseen_hosts():
                reason += (
                    f"; no rank has connected yet from {awaited}, so this may be another address of such a host; "
                    "ranks must use the MASTER_ADDR that their agent set"
                )
        else:
            peeker.mark_identified()
            sockets.disable_user_timeout(peeker.transport)
            sockets.outlast_outages(peeker.transport, run.settings.outage_secs)
            self._retain(store)
            store.keys.on_nearly_full = partial(self._warn_nearly_full, run.run_id)
            self._stalls.start()
            if self._mux.is_full():
                # Further ranks wait in the listen backlog until they time out.
                store.keys.limit_error = self._mux.capacity.describe_shortage()
            return store
        peeker.drop(DropReason.STORE_REFUSED, f"on the store channel: {reason}")
        return None

    def enqueue(self, client: StoreProtocol) -> None:
        """Schedule a client's unsent replies and buffered queries for a later reactor iteration."""
        self._queued.append(client)
        self._schedule()

    def _record_refusal(self, peeker: Peeker, reason: str) -> None:
        store = self._controller.run.store
        if store is not None and _is_member(peeker, store):
            store.keys.limit_error = f"the controller refused a rank's connection: {reason}; {RAISE_LIMIT_HINT}"

    def _warn_nearly_full(self, run_id: str, unit: str, used: int, limit: int) -> None:
        self._controller.journal.publish(run_id, StoreNearlyFull(unit, used, limit))

    def _schedule(self) -> None:
        if self._queued and not self._is_scheduled:
            self._is_scheduled = True
            self._clock.callLater(0, self._serve_queue)

    def _serve_queue(self) -> None:
        self._is_scheduled = False
        deadline = self._clock.seconds() + TIME_BUDGET_SECS
        for _ in range(len(self._queued)):
            call_guarded(self._queued.popleft().resume)
            if self._clock.seconds() >= deadline:
                break
        self._schedule()

    def _retain(self, store: WorldStore) -> None:
        """Keep the keys of this world and the previous one, and close the connections of older worlds."""
        if self._worlds and self._worlds[-1]() is store:
            return
        self._worlds.append(ref(store))
        oldest = self._worlds.popleft()() if len(self._worlds) > KEPT_WORLDS else None
        if oldest is not None:
            oldest.close("its world has ended, and two newer worlds have used the store")


@implementer(IChannel, IPushProducer)
class StoreProtocol:
    """One store client, bound for its lifetime to the world that admitted it."""

    __slots__ = (
        "_answer",
        "_early",
        "_factory",
        "_has_queries",
        "_paused",
        "_queued",
        "_session",
        "_store",
        "_transport",
        "_unsent",
        "peeker",
    )

    _store: WorldStore
    _transport: IStream

    def __init__(self, factory: StoreFactory, peeker: Peeker) -> None:
        self.peeker = peeker
        self._factory = factory
        # None before admission and after disconnecting.
        self._session: StoreSession | None = None
        self._answer: Deferred[bool] | None = None
        """Set while the client's host is asked about it."""
        self._early = b""
        """The queries that have arrived in that time."""
        self._paused = False
        self._has_queries = False
        self._queued = False
        # Replies waiting for buffer space. These reference the stored values instead of copying them.
        self._unsent: deque[bytes | memoryview] = deque()

    def makeConnection(self, transport: ITransport) -> None:
        self._transport = cast(IStream, transport)
        store = self._factory.admit(self.peeker)
        if store is None:
            return
        self._store = store
        witnesses = self._factory.access.list_witnesses(self.peeker, store)
        if witnesses is None:
            self._open_session()
            return
        self._answer = self._factory.access.ask(self.peeker, witnesses)
        self._answer.addCallbacks(self._handle_answer, _ignore_cancellation)

    def _handle_answer(self, is_own: bool) -> None:
        self._answer = None
        early, self._early = self._early, b""
        if self._transport.disconnecting:
            return
        if not is_own:
            self.peeker.drop(DropReason.STORE_REFUSED, f"on the store channel: {NOT_THE_OWNER}")
            return

        self._open_session()
        if len(early) > MAX_EARLY_BYTES:
            self._transport.resumeProducing()
        self.dataReceived(early)

    def _open_session(self) -> None:
        self._session = StoreSession(self._store.keys, self)
        self._store.clients.add(self)
        # Apply backpressure: stop reading from a client that does not read its replies.
        self._transport.registerProducer(self, True)

    def dataReceived(self, data: bytes) -> None:
        if (session := self._session) is None:
            self._hold(data)
            return
        # A reply may not overtake earlier ones, or ignore backpressure.
        reply = None if self._unsent or self._paused else session.answer_lookup(data)
        if reply is None:
            self._apply(session.feed(data))
        else:
            send(self._transport, reply)

    def _hold(self, data: bytes) -> None:
        if self._answer is None:
            return
        self._early += data
        if len(self._early) > MAX_EARLY_BYTES:
            self._transport.pauseProducing()

    def readConnectionLost(self) -> None:
        """Close on EOF, discarding the client's pending waits."""
        self._flush_and_close()

    def connectionLost(self, reason: Failure) -> None:
        self._detach()

    def write(self, data: bytes, *, immediately: bool = True) -> None:
        """Reply to a client that was waiting for a key, immediately or in a later reactor iteration."""
        if immediately and not self._unsent:
            send(self._transport, data)
            return
        self._unsent.append(data)
        self._schedule()

    def evict(self, reason: str, *, warn: bool = True) -> None:
        """Reset the connection to free resources for other clients."""
        self._log_drop(reason, warn=warn)
        self._detach()
        self.peeker.transport.abortConnection()

    def resume(self) -> None:
        """Send the next chunk of replies, then process buffered queries."""
        self._queued = False
        if self._session is None or self._paused:
            return
        if self._transport.disconnecting:
            # The multiplexer is shutting down.
            self._detach()
            return
        self._send_chunk()
        if not self._unsent:
            self._store.finish_read(self)
            if self._has_queries:
                self._apply(self._session.feed(b""))
        if self._unsent or self._has_queries:
            self._schedule()
        elif self._session is not None and not self._paused:
            self._transport.resumeProducing()

    def pauseProducing(self) -> None:
        self._paused = True
        self._transport.pauseProducing()

    def resumeProducing(self) -> None:
        self._paused = False
        if not self._queued:
            self.resume()

    def stopProducing(self) -> None:
        """Do nothing: ``connectionLost`` cleans up."""

    def _apply(self, effects: StoreEffects) -> None:
        self._has_queries = effects.has_more
        self._unsent.extend(effects.replies)
        self._send_chunk()
        if self._unsent and effects.replies and len(effects.replies[-1]) > CHUNK_BYTES:
            # A long reply is always last, because the session pauses until it has been sent.
            self._store.track_read(self, effects.replies[-1])
        for count, (woken, reply) in enumerate(effects.wakeups):
            client = woken.peer
            assert isinstance(client, StoreProtocol)
            client.write(reply, immediately=count < MAX_IMMEDIATE_WAKEUPS)
        if effects.close is not None:
            self._log_drop(effects.close)
            self._flush_and_close()
        elif self._session is not None and (self._has_queries or self._unsent):
            self._transport.pauseProducing()
            self._schedule()

    def _schedule(self) -> None:
        """Yield to other clients between chunks of a long reply."""
        if not self._queued and not self._paused:
            self._queued = True
            self._factory.enqueue(self)

    def _send_chunk(self) -> None:
        if self._unsent and not self._paused:
            send(self._transport, self._next_chunk())

    def _next_chunk(self) -> bytes:
        """Return the next chunk: several small replies, or a slice of a long one."""
        unsent = self._unsent
        part = list[bytes | memoryview]()
        room = CHUNK_BYTES
        while unsent and room:
            first = unsent.popleft()
            if len(first) > room:
                view = memoryview(first)
                first = view[:room]
                unsent.appendleft(view[room:])
            part.append(first)
            room -= len(first)
        return b"".join(part)

    def _log_drop(self, reason: str, *, warn: bool = True) -> None:
        self.peeker.log_drop(DropReason.STORE_CLOSED, f"on the store channel: {reason}", warn=warn)

    def _flush_and_close(self) -> None:
        if self._unsent:
            self._transport.write(b"".join(self._unsent))
        self._detach()
        self.peeker.close()

    def _detach(self) -> None:
        """Remove this client from the store. Its pending waits are cancelled, but the keys that it set remain."""
        answer, self._answer = self._answer, None
        if answer is not None:
            answer.cancel()
        session, self._session = self._session, None
        self._unsent.clear()
        if session is None:
            return
        session.close()
        self._store.clients.discard(self)
        self._store.finish_read(self)
        # A paused producer would keep a closing connection open.
        self._transport.unregisterProducer()
