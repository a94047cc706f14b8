"""Settings for workers and the garbage collector, and a check that unit tests use no subprocesses or sockets."""

from __future__ import annotations

import gc
import socket
import sys
from collections.abc import Generator
from pathlib import Path
from typing import Any

import pytest

INTEGRATION = ("loopback", "real", "system")
"""Directories of integration tests."""
WORKERS = 4
"""The loopback tests mostly wait, so four workers keep two cores busy."""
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
    return (yield)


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
