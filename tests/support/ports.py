"""Chooses ports for tests that must know a port before its server starts."""

from __future__ import annotations

import atexit
import itertools
import os
import socket
from collections import deque
from functools import cache
from pathlib import Path

PORTS = range(12000, 29000)
"""These exclude the default ports of flodl-tw, flodl and torchrun, which a developer's own job may be about to use."""
MIN_PORTS = 1000
MAX_RESERVATIONS = 32

_numbers = itertools.count(os.getpid() * 1009)
_reservations: deque[socket.socket] = deque()


def free_port(*offsets: int) -> int:
    """Return an unused port that no other test process is about to use. The ports at ``offsets`` from it are too."""
    ports = _list_candidates()
    for number in itertools.islice(_numbers, len(ports)):
        port = ports[number % len(ports)]
        wanted = [port + offset for offset in (0, *offsets)]
        if all(each in PORTS and _reserve(each) and _is_unused(each) for each in wanted):
            return port
    raise AssertionError(f"every port from {ports[0]} to {ports[-1]} is in use")


@cache
def _list_candidates() -> list[int]:
    """Avoid the ports that the kernel assigns by itself, unless this machine lets it assign nearly all."""
    first, last = map(int, Path("/proc/sys/net/ipv4/ip_local_port_range").read_text().split())
    ports = [port for port in PORTS if not first <= port <= last]
    return ports if len(ports) >= MIN_PORTS else list(PORTS)


def _reserve(port: int) -> bool:
    """Lock the port with an abstract socket, which is private to the network namespace and ends with this process."""
    lock = socket.socket(socket.AF_UNIX)
    try:
        lock.bind(f"\0flodl-tw-test-port-{port}")
    except OSError:
        lock.close()
        return False
    _reservations.append(lock)
    if len(_reservations) > MAX_RESERVATIONS:
        _reservations.popleft().close()
    return True


@atexit.register
def _release_ports() -> None:
    while _reservations:
        _reservations.pop().close()


def _is_unused(port: int) -> bool:
    is_dual = socket.has_dualstack_ipv6()
    family = socket.AF_INET6 if is_dual else socket.AF_INET
    try:
        socket.create_server(("", port), family=family, dualstack_ipv6=is_dual).close()
    except OSError:
        return False
    return True
