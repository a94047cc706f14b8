"""Finds the user who owns a local peer's socket, so that other users cannot connect as ranks."""

from __future__ import annotations

import os
import socket
import struct
from collections.abc import Iterable
from contextlib import suppress
from typing import Final

from twisted.internet.interfaces import ITransport

from flodl_tw.core.addresses import classify
from flodl_tw.net.sockets import get_tcp_socket

TABLES: Final = ("/proc/self/net/tcp", "/proc/self/net/tcp6")
ESTABLISHED: Final = "01"
"""The only state to trust: Linux reports a closed socket as owned by root."""


def is_same_user(transport: ITransport) -> bool:
    """Return whether the peer is known to be a local process of this user or of root."""
    sock = get_tcp_socket(transport)
    if sock is None:
        return False
    try:
        peer, local = sock.getpeername(), sock.getsockname()
    except OSError:
        return False
    return find_peer_uid(peer[:2], local[:2]) in (0, os.geteuid())


def find_peer_uid(peer: tuple[str, int], local: tuple[str, int], tables: Iterable[str] = TABLES) -> int | None:
    """Return the peer's UID, or None if it is not local. Takes about 3 µs for each TCP socket listed in /proc."""
    patterns = [
        f" {formatter(*peer)} {formatter(*local)} {ESTABLISHED} ".encode() for formatter in (_format_ipv4, _format_ipv6)
    ]
    for table in tables:
        with suppress(OSError), open(table, "rb") as file:
            content = file.read()
            for pattern in patterns:
                _, found, rest = content.partition(pattern)
                if found:
                    # The fields after the state are: queues, timer, retransmits, UID.
                    return int(rest.split(None, 4)[3])
    return None


def _format_ipv4(host: str, port: int) -> str:
    address = classify(host).text
    return _format_ipv6(host, port) if ":" in address else _format_address(socket.inet_aton(address), port)


def _format_ipv6(host: str, port: int) -> str:
    """Format an endpoint as /proc/net/tcp6 does, mapping IPv4 addresses to IPv6."""
    address = classify(host).text.partition("%")[0]
    return _format_address(socket.inet_pton(socket.AF_INET6, address if ":" in address else f"::ffff:{address}"), port)


def _format_address(address: bytes, port: int) -> str:
    words = struct.unpack(f"={len(address) // 4}I", address)
    return "".join(f"{word:08X}" for word in words) + f":{port:04X}"
