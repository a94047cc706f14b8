"""Garbage collector settings, and a check that unit tests use no subprocesses or network sockets."""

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
