"""Finds the user who owns a local peer's socket, so that other users cannot act as a job's owner."""

from __future__ import annotations

import os
import socket
import struct
from collections.abc import Iterable, Iterator
from contextlib import suppress
from typing import Final, NamedTuple

from twisted.internet.interfaces import ITransport

from flodl_tw.core.addresses import classify
from flodl_tw.net.sockets import get_tcp_socket, has_local_peer

TABLES: Final = ("/proc/self/net/tcp", "/proc/self/net/tcp6")
ESTABLISHED: Final = "01"
"""The only state to trust: Linux reports a closed socket as owned by root."""
MAX_READS: Final = 3
"""A read of a table can miss a row while other sockets close."""


class ClientSocket(NamedTuple):
    uid: int
    inode: int
    remote_port: int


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
    peer = find_peer_socket(transport)
    return peer is not None and peer.uid in (0, os.geteuid())


def find_peer_socket(transport: ITransport) -> ClientSocket | None:
    """Return the other end of a connection, or None if it is not on this machine."""
    sock = get_tcp_socket(transport)
    if sock is None:
        return None
    try:
        peer = sock.getpeername()
        local = sock.getsockname()
    except OSError:
        return None
    for _ in range(MAX_READS if is_local_address(classify(peer[0]).text) else 0):
        if found := find_client(peer[:2], local[:2]):
            return found
    return None


def find_client(peer: tuple[str, int], local: tuple[str, int], tables: Iterable[str] = TABLES) -> ClientSocket | None:
    """Return the peer's socket, or None if it is not local. Takes about 3 µs for each TCP socket listed in /proc."""
    addresses = [f" {formatter(*peer)} {formatter(*local)}" for formatter in (_format_ipv4, _format_ipv6)]
    return next(_search(addresses, local[1], tables), None)


def list_clients(port: int) -> list[ClientSocket]:
    """Return this machine's sockets that are connected to ``port``."""
    return list(_search([f":{port:04X}"], port, TABLES))


def _search(addresses: list[str], port: int, tables: Iterable[str]) -> Iterator[ClientSocket]:
    """Yield the established sockets whose address columns in /proc end with one of ``addresses``."""
    for table in tables:
        with suppress(OSError), open(table, "rb") as file:
            content = file.read()
            for address in addresses:
                for rest in content.split(f"{address} {ESTABLISHED} ".encode())[1:]:
                    # The fields after the state are: queues, timer, retransmits, UID, timeout, inode.
                    fields = rest.split(None, 6)
                    yield ClientSocket(int(fields[3]), int(fields[5]), port)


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
