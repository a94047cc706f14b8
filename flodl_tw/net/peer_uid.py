"""Finds the user who owns a local peer's socket, so that other users cannot act as a job's owner."""

from __future__ import annotations

import os
import socket
import struct
from collections.abc import Iterable
from contextlib import suppress
from typing import Final

from twisted.internet.interfaces import ITransport

from flodl_tw.core.addresses import classify
from flodl_tw.net.sockets import get_tcp_socket, has_local_peer

TABLES: Final = ("/proc/self/net/tcp", "/proc/self/net/tcp6")
ESTABLISHED: Final = "01"
"""The only state to trust: Linux reports a closed socket as owned by root."""
MAX_READS: Final = 3
"""A read of a table can miss a row while other sockets close."""


def is_local_address(address: str) -> bool:
    try:
        family, kind, _, _, target = socket.getaddrinfo(address, 0, 0, socket.SOCK_STREAM, 0, socket.AI_NUMERICHOST)[0]
        with socket.socket(family, kind) as probe:
            probe.bind(target)
    except OSError:
        return False
    return True


def is_other_local_user(transport: ITransport) -> bool:
    """Return whether the peer is on this machine, and is not known to be this user or root."""
    sock = get_tcp_socket(transport)
    if sock is None:
        return False
    try:
        # A local client can choose any of the machine's addresses as its source.
        is_local = has_local_peer(sock) or (
            is_local_address(peer := classify(sock.getpeername()[0]).text) and not _can_bind_any(peer)
        )
    except OSError:
        return True
    return is_local and not is_same_user(transport)


def _can_bind_any(address: str) -> bool:
    """Return whether ``ip_nonlocal_bind`` makes every address of this family appear local."""
    with suppress(OSError), open(f"/proc/sys/net/ipv{6 if ':' in address else 4}/ip_nonlocal_bind", "rb") as file:
        return file.read(1) == b"1"
    return False


def is_same_user(transport: ITransport) -> bool:
    """Return whether the peer is known to be a local process of this user or of root."""
    sock = get_tcp_socket(transport)
    if sock is None:
        return False
    try:
        peer, local = sock.getpeername(), sock.getsockname()
    except OSError:
        return False
    for _ in range(MAX_READS if is_local_address(classify(peer[0]).text) else 0):
        if (uid := find_peer_uid(peer[:2], local[:2])) is not None:
            return uid in (0, os.geteuid())
    return False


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
