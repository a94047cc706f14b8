"""Lists this machine's network interfaces, and the addresses on which processes listen."""

from __future__ import annotations

import os
import socket
import struct
from collections.abc import Collection, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple

_ADDRESS_SPANS: Final[dict[int, tuple[int, int]]] = {socket.AF_INET: (4, 4), socket.AF_INET6: (8, 16)}
"""The offset and size of the address in each family's ``sockaddr``."""
_IFF_RUNNING: Final = 0x40
_TCP_LISTEN: Final = "0A"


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
    return f"{Path('/proc/sys/kernel/random/boot_id').read_text().strip()}/{os.stat('/proc/self/ns/net').st_ino}"


def _list_entries(sessions: Collection[int], directory: str) -> Iterator[Path]:
    """Yield the entries of a directory in /proc/PID, for each process of these sessions."""
    for pid in filter(str.isdecimal, os.listdir("/proc")):
        with suppress(OSError):
            if os.getsid(int(pid)) in sessions:
                yield from Path("/proc", pid, directory).iterdir()


def has_thread(sessions: Collection[int], name: str) -> bool:
    """Return whether a process of these sessions has a thread with this name."""
    for path in _list_entries(sessions, "task"):
        with suppress(OSError):
            if (path / "comm").read_text(errors="replace").strip() == name:
                return True
    return False


def list_open_files(sessions: Collection[int]) -> set[str]:
    """Return the paths and sockets that the processes of these sessions have open."""
    files = set()
    for path in _list_entries(sessions, "fd"):
        with suppress(OSError):
            files.add(os.readlink(path))
    return files


def find_listening_addresses(sessions: Collection[int]) -> set[str]:
    """Return the addresses on which the processes of these sessions accept TCP connections."""
    files = list_open_files(sessions)
    addresses = set()
    for table, family in (("tcp", socket.AF_INET), ("tcp6", socket.AF_INET6)):
        with suppress(OSError):
            for row in map(str.split, Path("/proc/net", table).read_text().splitlines()):
                if row[3] == _TCP_LISTEN and f"socket:[{row[9]}]" in files:
                    # The kernel prints each 32-bit word in native byte order.
                    words = struct.iter_unpack(">I", bytes.fromhex(row[1].partition(":")[0]))
                    addresses.add(socket.inet_ntop(family, b"".join(struct.pack("=I", *word) for word in words)))
    return addresses
