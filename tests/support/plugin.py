"""Runs the plugin's service inside the test process, without affecting later tests."""

from __future__ import annotations

import functools
from collections.abc import AsyncIterator, Callable, Coroutine
from contextlib import ExitStack, asynccontextmanager
from typing import Any
from unittest import mock

from twisted.application.service import MultiService
from twisted.internet.defer import Deferred
from twisted.internet.task import deferLater

from flodl_tw import tap
from tests.support.waiting import LIMIT

AsyncTest = Callable[..., Coroutine[Any, Any, None]]

CLOSE_SECS = 5
PROCESS_SETUP = (
    "_ignore_rank_signals",
    "install_pid1_handlers",
    "on_hangup",
    "sockets.raise_descriptor_limit",
    "SystemdNotifier",
    "use_monotonic_clock",
)
"""The names through which ``daemon.startup`` changes its process and reactor, which later tests share."""


def make_service(*arguments: str) -> MultiService:
    """Return the unstarted service of ``twistd flodl-controller ARGUMENTS``, without its process-wide setup."""
    options = tap.Options()
    options.parseOptions(arguments)
    with ExitStack() as stack:
        for name in PROCESS_SETUP:
            stack.enter_context(mock.patch(f"flodl_tw.daemon.startup.{name}"))
        return tap.makeService(options)


def time_limited(test: AsyncTest) -> AsyncTest:
    """Fail the test after trial's default timeout, because pytest-twisted would wait forever."""

    @functools.wraps(test)
    async def run(**fixtures: object) -> None:
        from twisted.internet import reactor

        await Deferred.fromCoroutine(test(**fixtures)).addTimeout(LIMIT, reactor)

    return run


@asynccontextmanager
async def expect_clean_reactor(reactor: Any) -> AsyncIterator[None]:
    """Wait for the block's connections to close, and fail if a socket or a timer remains."""

    def get_contents() -> set[object]:
        return {*reactor.getReaders(), *reactor.getWriters(), *reactor.getDelayedCalls()}

    before = get_contents()
    yield
    deadline = reactor.seconds() + CLOSE_SECS
    while remaining := get_contents() - before:
        assert reactor.seconds() < deadline, f"left in the reactor: {remaining}"
        await deferLater(reactor, 0.01)
