"""Lists this machine's network interfaces, and the addresses on which processes listen."""

from __future__ import annotations

import os
import socket
from collections.abc import Collection, Iterator
from contextlib import suppress
from typing import Final, NamedTuple

from flodl_tw.util import proc

_ADDRESS_SPANS: Final[dict[int, tuple[int, int]]] = {socket.AF_INET: (4, 4), socket.AF_INET6: (8, 16)}
"""The offset and size of the address in each family's ``sockaddr``."""
_IFF_RUNNING: Final = 0x40


class Interface(NamedTuple):
    name: str
    address: str
    is_running: bool = True


def list_interfaces() -> list[Interface]:
    """Return one entry per IP address in the order of getifaddrs(3), which Gloo and NCCL follow. Raise OSError."""
    try:
        import ctypes
    except ImportError:
        raise OSError("this Python has no ctypes module") from None

    class IfAddrs(ctypes.Structure):
        _fields_ = (
            ("next", ctypes.c_void_p),
            ("name", ctypes.c_char_p),
            ("flags", ctypes.c_uint),
            ("address", ctypes.c_void_p),
        )

    libc = ctypes.CDLL(None, use_errno=True)
    head = ctypes.c_void_p()
    if libc.getifaddrs(ctypes.byref(head)):
        raise OSError(ctypes.get_errno(), "cannot list the network interfaces")
    interfaces = []
    pointer = head.value
    try:
        while pointer:
            entry = IfAddrs.from_address(pointer)
            if entry.address and (family := ctypes.c_ushort.from_address(entry.address).value) in _ADDRESS_SPANS:
                offset, size = _ADDRESS_SPANS[family]
                address = socket.inet_ntop(family, ctypes.string_at(entry.address + offset, size))
                interfaces.append(Interface(os.fsdecode(entry.name), address, bool(entry.flags & _IFF_RUNNING)))
            pointer = entry.next
    finally:
        libc.freeifaddrs(head)
    return interfaces


def read_network_id() -> str:
    """Return an identifier of this machine and network namespace. Raise OSError."""
    return f"{proc.read_boot_id()}/{os.stat('/proc/self/ns/net').st_ino}"


def has_thread(sessions: Collection[int], name: str) -> bool:
    """Return whether a process of these sessions has a thread with this name."""
    return any(name in _list_thread_names(pid) for _, pid in proc.list_sessions(sessions))


def _list_thread_names(pid: int) -> Iterator[str]:
    with suppress(OSError):
        for thread in proc.list_threads(pid):
            # A thread can exit at any time.
            with suppress(OSError):
                yield proc.read_name(f"{pid}/task/{thread}")


def list_open_files(sessions: Collection[int]) -> set[str]:
    """Return the paths and sockets that the processes of these sessions have open."""
    files: set[str] = set()
    for _, pid in proc.list_sessions(sessions):
        with suppress(OSError):
            files |= proc.list_open_files(pid)
    return files


def find_listening_addresses(sessions: Collection[int]) -> set[str]:
    """Return the addresses on which the processes of these sessions accept TCP connections."""
    files = list_open_files(sessions)
    own = (packed for packed, inode in proc.list_listeners() if proc.name_socket(inode) in files)
    return {socket.inet_ntop(socket.AF_INET if len(packed) == 4 else socket.AF_INET6, packed) for packed in own}
