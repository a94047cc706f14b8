"""Settings for workers and the garbage collector, and a check that unit tests use no subprocesses or sockets."""

from __future__ import annotations

import functools
import gc
import socket
import sys
import unittest
from collections.abc import Generator
from pathlib import Path
from typing import Any
from unittest import mock

import pytest

INTEGRATION = ("loopback", "real", "system")
"""Directories of integration tests."""
WORKERS = 3
"""Enough to keep two cores busy while a test waits. Each worker costs seconds of imports."""
PROCESS_EVENTS = {"os.exec", "os.fork", "os.forkpty", "os.posix_spawn", "os.system", "subprocess.Popen"}
SOCKET_EVENTS = {"socket.bind", "socket.connect", "socket.sendto"}

_watched: list[list[str]] = []
"""While a unit test runs, holds the list of its forbidden audit events."""


def _get_directory(item: pytest.Item) -> str:
    """Return the first component of the test's path under ``tests/``."""
    return Path(item.path).relative_to(Path(__file__).parent).parts[0]


def _watch(event: str, arguments: tuple[Any, ...]) -> None:
    pair = event == "socket.__new__" and arguments[1] == socket.AF_UNIX
    if _watched and (pair or event in PROCESS_EVENTS or event in SOCKET_EVENTS):
        _watched[-1].append(event)


sys.addaudithook(_watch)


@pytest.hookimpl(wrapper=True)
def pytest_cmdline_main(config: pytest.Config) -> Generator[None, object, object]:
    """Run the default tests in parallel, unless the user has passed ``-n``, ``-s`` or a debugger's option."""
    option = config.option
    is_default_suite = config.args_source is pytest.Config.ArgsSource.TESTPATHS
    is_debugging = option.usepdb or option.trace or option.capture == "no"
    can_start_workers = config.pluginmanager.has_plugin("xdist") and not hasattr(config, "workerinput")
    if is_default_suite and can_start_workers and not is_debugging:
        if option.numprocesses is None:
            option.numprocesses = WORKERS
        if option.dist == "no":
            # The tests of a class may share a process.
            option.dist = "loadscope"
    if can_start_workers and option.maxworkerrestart is None:
        # A test that loops or crashes must end the suite. A new worker could run it again.
        option.maxworkerrestart = "0"
    return (yield)


@pytest.hookimpl(wrapper=True)
def pytest_exception_interact(node: pytest.Item | pytest.Collector) -> Generator[None, object, object]:
    """Keep the time limit after a failure, because a test continues after a failed subtest."""
    if node.config.option.usepdb:
        return (yield)
    with mock.patch("faulthandler.cancel_dump_traceback_later"):
        return (yield)


def pytest_collection_finish(session: pytest.Session) -> None:
    """Keep pytest from parsing Twisted's metadata for every test, which takes longer than most unit tests."""
    # The result depends on whether trial has been imported, so it cannot be cached earlier.
    plugin = session.config.pluginmanager.get_plugin("unittest")
    if hasattr(plugin, "_get_twisted_version"):
        plugin._get_twisted_version = functools.cache(plugin._get_twisted_version)


@pytest.hookimpl(wrapper=True)
def pytest_collection() -> Generator[None, object, object]:
    """Keep the garbage collector from scanning modules and test items, which live until the process exits."""
    gc.disable()
    try:
        return (yield)
    finally:
        gc.freeze()
        gc.enable()


@pytest.hookimpl(wrapper=True)
def pytest_runtest_protocol(item: pytest.Item, nextitem: pytest.Item | None) -> Generator[None, object, object]:
    """Clean up after an interrupted test, and keep the collector from rescanning the objects of earlier files."""
    try:
        result = yield
    except KeyboardInterrupt:
        # unittest skips the cleanups, and Ctrl-C does not reach processes that have their own sessions.
        if isinstance(test := getattr(item, "instance", None), unittest.TestCase):
            test.doCleanups()
        raise
    if nextitem is None or nextitem.path != item.path:
        gc.collect()
        gc.freeze()
    return result


@pytest.hookimpl(wrapper=True)
def pytest_runtest_call(item: pytest.Item) -> Generator[None, object, object]:
    """Fail a unit test that starts a process or uses a socket."""
    if _get_directory(item) in INTEGRATION:
        return (yield)
    seen: list[str] = []
    _watched.append(seen)
    try:
        result = yield
    finally:
        _watched.clear()
    if seen:
        pytest.fail(f"move this test to tests/loopback, because it uses: {', '.join(seen)}", pytrace=False)
    return result
