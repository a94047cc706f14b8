"""Looks up the owner of a TCP socket in the kernel's socket table.

``sock_diag`` finds one socket in constant time. It misses a socket that is bound to a device, and sandboxes may forbid
it, so a miss is repeated in ``/proc``, which takes about 3 µs for each socket of the machine.
"""

from __future__ import annotations

import errno
import os
import socket
import struct
from collections.abc import Iterator
from contextlib import suppress
from typing import Final, NamedTuple

from flodl_tw.core.addresses import classify
from flodl_tw.util import proc

MAX_READS: Final = 3
"""A read of /proc can miss a row while other sockets close."""

_NETLINK_SOCK_DIAG: Final = 4
_SOCK_DIAG_BY_FAMILY: Final = 20
_NLM_F_REQUEST: Final = 1
_TCP_LISTEN: Final = 10
_HEADER: Final = struct.Struct("=IHH8x")
"""nlmsghdr: the length, the type and the flags."""
_QUERY: Final = struct.Struct(">BB6xHH16s16s4xq")
"""inet_diag_req_v2: the family, the protocol, both ports, both addresses and a cookie."""
_ANY_COOKIE: Final = -1
_REPLY: Final = struct.Struct("=4xH10xxB62xII")
"""The message type, and from inet_diag_msg, the state, the UID and the inode."""
_MAX_REPLY_BYTES: Final = 1024

Endpoint = tuple[str, int]


class Socket(NamedTuple):
    uid: int
    inode: int

    @property
    def has_known_user(self) -> bool:
        """Whether ``uid`` is one user's. A user namespace shows one ID for all users that it does not map."""
        with suppress(OSError):
            return self.uid != proc.read_overflow_uid() or proc.maps_all_users()
        return True

    @property
    def is_own(self) -> bool:
        """Whether the socket is known to belong to this user or to root."""
        return self.uid == 0 or (self.uid == os.geteuid() and self.has_known_user)


def find_connection(local: Endpoint, remote: Endpoint) -> Socket | None:
    """Return the open socket with these two ends. Raise OSError if this process is out of descriptors."""
    if found := _query(local, remote, is_listener=False):
        return found
    columns = [f" {formatter(*local)} {formatter(*remote)}" for formatter in (_format_ipv4, _format_ipv6)]
    return next(_search(columns, proc.TCP_ESTABLISHED, MAX_READS), None)


def find_listener(local: Endpoint) -> Socket | None:
    """Return the socket that accepts connections to this address. Raise OSError as ``find_connection`` does."""
    host, port = local
    if found := _query(local, (host, 0), is_listener=True):
        return found
    any_ipv4, any_ipv6 = "0.0.0.0", "::"  # noqa: S104
    columns = [f" {_format_ipv6(address, port)} {_format_ipv6(any_ipv6, 0)}" for address in (host, any_ipv6)]
    if ":" not in classify(host).text:
        columns[:0] = [f" {_format_ipv4(address, port)} {_format_ipv4(any_ipv4, 0)}" for address in (host, any_ipv4)]
    return next(_search(columns, proc.TCP_LISTENING, MAX_READS), None)


def list_clients(port: int) -> list[Socket]:
    """Return this machine's sockets that are connected to ``port``."""
    return list(_search([f":{port:04X}"], proc.TCP_ESTABLISHED, 1))


def _query(local: Endpoint, remote: Endpoint, *, is_listener: bool) -> Socket | None:
    source, destination = _pack(local[0]), _pack(remote[0])
    family = socket.AF_INET if len(source) == 4 else socket.AF_INET6
    query = _QUERY.pack(family, socket.IPPROTO_TCP, local[1], remote[1], source, destination, _ANY_COOKIE)
    header = _HEADER.pack(_HEADER.size + len(query), _SOCK_DIAG_BY_FAMILY, _NLM_F_REQUEST)
    try:
        with socket.socket(socket.AF_NETLINK, socket.SOCK_DGRAM, _NETLINK_SOCK_DIAG) as link:
            link.send(header + query)
            # The kernel has queued its reply by now.
            reply = link.recv(_MAX_REPLY_BYTES, socket.MSG_DONTWAIT)
    except OSError as error:
        # A shortage that a client can cause must not pass for a machine without a table.
        if error.errno in (errno.EMFILE, errno.ENFILE):
            raise
        return None

    kind, state, uid, inode = _REPLY.unpack_from(reply.ljust(_REPLY.size))
    # Without a matching connection, the kernel returns the listener. A closed socket has no inode, and may show root.
    is_match = kind == _SOCK_DIAG_BY_FAMILY and inode and (state == _TCP_LISTEN) == is_listener
    return Socket(uid, inode) if is_match else None


def _search(columns: list[str], state: str, reads: int) -> Iterator[Socket]:
    for _ in range(reads):
        yield from (Socket(uid, inode) for uid, inode in proc.find_sockets(columns, state) if inode)


def _pack(host: str) -> bytes:
    address = classify(host).text.partition("%")[0]
    return socket.inet_pton(socket.AF_INET6 if ":" in address else socket.AF_INET, address)


def _format_ipv4(host: str, port: int) -> str:
    return proc.format_tcp_address(_pack(host), port)


def _format_ipv6(host: str, port: int) -> str:
    """Format an endpoint as /proc/net/tcp6 does, mapping IPv4 addresses to IPv6."""
    packed = _pack(host)
    return proc.format_tcp_address(packed if len(packed) == 16 else bytes(10) + b"\xff\xff" + packed, port)
