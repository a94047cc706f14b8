"""Setup for the processes that flodl-tw owns: signal handlers, exit status and tuning."""

from __future__ import annotations

import atexit
import gc
import logging
import os
import signal
import sys
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from types import FrameType
from typing import Any

from twisted.internet.interfaces import IReactorFromThreads
from twisted.python import log


def on_hangup(reload: Callable[[], None]) -> None:
    """Call ``reload`` in the reactor on SIGHUP, unless the signal is ignored (nohup). An earlier handler still runs."""
    from twisted.internet import reactor

    previous = signal.getsignal(signal.SIGHUP)
    from_signal = IReactorFromThreads(reactor).callFromThread

    def handle(number: int, frame: FrameType | None) -> None:
        from_signal(reload)
        if callable(previous):
            previous(number, frame)

    if previous is not signal.SIG_IGN:
        signal.signal(signal.SIGHUP, handle)


def install_pid1_handlers() -> None:
    """Exit with 128 + the signal number when running as PID 1, which cannot kill itself with a signal."""
    if os.getpid() != 1:
        return
    previous: dict[int, object] = {number: signal.getsignal(number) for number in (signal.SIGTERM, signal.SIGINT)}

    def handle(number: int, frame: FrameType | None) -> None:
        atexit.register(exit_with, 128 + number)
        if callable(handler := previous[number]):
            handler(number, frame)

    for number in previous:
        signal.signal(number, handle)


def tune_gc() -> None:
    """Freeze existing objects and collect less often: connections leave few cycles, and GC was 10% of join time."""
    gc.freeze()
    gc.set_threshold(50_000, 20, 50)


def skip_log_context() -> None:
    """Stop the reactor from building a context for Twisted's legacy log around each event on a descriptor.

    That context costs a fifth of a store query, and ``twisted.logger`` does not use it. This replaces a function for
    the whole process, so never call it in an embedding application.
    """
    log.callWithLogger = _call_without_context


def _call_without_context(source: object, handle_event: Callable[..., object], *args: object) -> object:
    try:
        return handle_event(*args)
    except KeyboardInterrupt:
        raise
    except BaseException:
        # The reactor has already logged any exception from doRead or doWrite. One from connectionLost ends up here.
        log.err()
        return None


def drop_stale_events(reactor: Any) -> None:
    """Make an epoll or poll reactor deliver an event only to the object that had its descriptor when the poll returned.

    Twisted looks that object up at delivery. By then, the handler of an earlier event may have closed the descriptor,
    and opened a port or a pipe with the same number, which the stale event would close.

    This replaces a private attribute of the reactor, so never call it in an embedding application.
    """
    # Other reactors lack these names, and a later Twisted may rename them. Both must still start.
    with suppress(AttributeError):
        reactor._poller = _FilteringPoller(reactor._poller, reactor._selectables)


class _FilteringPoller:
    """Wraps a reactor's poller. ``owners`` is the reactor's mapping from descriptors to their readers and writers."""

    def __init__(self, poller: Any, owners: Mapping[int, object]) -> None:
        self._poller = poller
        self._get_owner = owners.get
        # The reactor calls these for most writes, so bypass __getattr__.
        self.register = poller.register
        self.modify = poller.modify
        self.unregister = poller.unregister

    def __getattr__(self, name: str) -> object:
        return getattr(self._poller, name)

    def poll(self, *args: object) -> Iterable[tuple[int, int]]:
        """Poll now, but check each event only when the reactor asks for it, after it has handled the earlier ones."""
        events: list[tuple[int, int]] = self._poller.poll(*args)
        if len(events) <= 1:
            return events

        get_owner = self._get_owner
        owned = [(get_owner(event[0]), event) for event in events]
        # Dropping an event loses nothing, because the next poll reports whatever is still ready.
        return (event for owner, event in owned if get_owner(event[0]) is owner)


def exit_with(status: int) -> None:
    """Flush the logs and exit immediately."""
    logging.shutdown()
    for stream in (sys.stdout, sys.stderr):
        if stream is not None:
            stream.flush()
    os._exit(status)
