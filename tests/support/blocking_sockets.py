"""Helpers for blocking loopback sockets."""

from __future__ import annotations

import contextlib
import select
import socket
import threading
from collections.abc import Callable, Iterator
from typing import Any

from tests.loopback.process import LOOPBACK, WAIT, read_all

MIB = 1 << 20


def listener(backlog: int = 128, family: int = socket.AF_INET, address: Any = (LOOPBACK, 0)) -> socket.socket:
    created = socket.socket(family, socket.SOCK_STREAM)
    created.bind(address)
    created.listen(backlog)
    created.settimeout(WAIT)
    return created


def endpoint(backend: socket.socket) -> str:
    """Return the Twisted endpoint string of a listening socket."""
    if backend.family == socket.AF_UNIX:
        return f"unix:{backend.getsockname()}"
    return f"tcp:{LOOPBACK}:{backend.getsockname()[1]}"


def read_exactly(sock: socket.socket, count: int) -> bytes:
    """Read exactly ``count`` bytes."""
    parts = bytearray()
    while len(parts) < count:
        part = sock.recv(min(count - len(parts), MIB))
        if not part:
            raise EOFError(f"EOF after {len(parts)} of {count} bytes")
        parts += part
    return bytes(parts)


def was_reset(sock: socket.socket, seconds: float = WAIT) -> bool:
    """Discard incoming data and return whether the connection is reset within ``seconds``."""
    sock.settimeout(seconds)
    try:
        read_all(sock)
    except ConnectionResetError:
        return True
    except TimeoutError:
        return False
    return False


@contextlib.contextmanager
def run_in_threads(*bodies: Callable[[], object]) -> Iterator[None]:
    """Run each callable in a thread during the block, then re-raise the first exception."""
    failures: list[BaseException] = []

    def run(body: Callable[[], object]) -> None:
        try:
            body()
        except BaseException as error:
            failures.append(error)

    threads = [threading.Thread(target=run, args=(body,), daemon=True) for body in bodies]
    for thread in threads:
        thread.start()
    yield
    for thread in threads:
        thread.join(WAIT)
    if failures:
        raise failures[0]


def poll_for_reset(sock: socket.socket, seconds: float = WAIT) -> bool:
    """Return whether the connection is reset within ``seconds``, without reading from it."""
    watch = select.poll()
    # An empty mask still reports POLLERR, but ignores a readable EOF.
    watch.register(sock, 0)
    return any(event & select.POLLERR for _, event in watch.poll(seconds * 1000))
