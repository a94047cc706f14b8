"""Parses the files of /proc. Unless it says otherwise, a function raises OSError if its file cannot be read.

The guardian, ``exec_wrapper.py`` and ``rank_site`` cannot import this package, and have their own parsers.
"""

from __future__ import annotations

import os
import re
import struct
from collections.abc import Collection, Iterable, Iterator
from contextlib import suppress
from functools import cache, partial
from typing import Final, NamedTuple

ROOT: Final = "/proc"
TCP_TABLES: Final = ("self/net/tcp", "self/net/tcp6")
_CHUNK_BYTES: Final = 1 << 16
_STAT_FIELDS: Final = 52
_UID_COUNT: Final = 2**32 - 1
TCP_ESTABLISHED: Final = "01"
TCP_LISTENING: Final = "0A"
_MOUNT: Final = re.compile(r"\S+ \S+ (\S+) [^ ]+ ([^ ]+) (r[ow]).*? - (\S+) [^ ]* (r[ow]).*")

Pid = int | str
"""A process ID, ``"self"``, or ``"PID/task/THREAD"``."""


class Stat(NamedTuple):
    """Fields of /proc/PID/stat. Times are in clock ticks. A field that a sandbox omits is 0."""

    state: str
    pid: int = 0
    parent: int = 0
    group: int = 0
    session: int = 0
    terminal: int = 0
    page_faults: int = 0
    """Includes those of the children that the process has reaped."""
    own_ticks: int = 0
    reaped_ticks: int = 0
    threads: int = 0
    start_ticks: int = 0
    resident_pages: int = 0
    exit_status: int = 0
    """In the form of ``waitpid``."""


class Mount(NamedTuple):
    device: str
    """``MAJOR:MINOR``."""
    path: str
    fs_type: str
    is_writable: bool


def _read(path: str, root: str = "") -> str:
    # This needs half the system calls of a file object, and the agent reads several files per process and second.
    descriptor = os.open(f"{root or ROOT}/{path}", os.O_RDONLY)
    try:
        return os.fsdecode(b"".join(iter(partial(os.read, descriptor, _CHUNK_BYTES), b"")))
    finally:
        os.close(descriptor)


def _read_fields(path: str) -> dict[str, str]:
    rows = (line.partition(":") for line in _read(path).split("\n"))
    return {name: value.strip() for name, _, value in rows}


def _list_numbers(path: str) -> list[int]:
    return [int(name) for name in os.listdir(path) if name.isdecimal()]


def list_pids() -> list[int]:
    return _list_numbers(ROOT)


def list_sessions(sessions: Collection[int]) -> Iterator[tuple[int, int]]:
    """Yield the session and the PID of each process in these sessions. This reads no file of any process."""
    for pid in list_pids():
        with suppress(OSError):
            if (session := os.getsid(pid)) in sessions:
                yield session, pid


def list_threads(pid: Pid) -> list[int]:
    return _list_numbers(f"{ROOT}/{pid}/task")


def list_children(pid: int, thread: int) -> list[int]:
    """Return the processes that this thread has started."""
    return [int(child) for child in _read(f"{pid}/task/{thread}/children").split()]


def read_stat(pid: Pid) -> Stat:
    # The command name, which is field 2, can hold spaces and parentheses.
    head, _, rest = _read(f"{pid}/stat").rpartition(")")
    number, _, name = head.partition(" (")
    # The indexes are those of proc(5).
    fields = ["", number or "0", name, *rest.split(), *["0"] * _STAT_FIELDS]
    return Stat(
        pid=int(fields[1]),
        state=fields[3],
        parent=int(fields[4]),
        group=int(fields[5]),
        session=int(fields[6]),
        terminal=int(fields[7]),
        page_faults=sum(map(int, fields[10:14])),
        own_ticks=int(fields[14]) + int(fields[15]),
        reaped_ticks=int(fields[16]) + int(fields[17]),
        threads=int(fields[20]),
        start_ticks=int(fields[22]),
        resident_pages=int(fields[24]),
        exit_status=int(fields[52]),
    )


def read_status(pid: Pid) -> dict[str, str]:
    return _read_fields(f"{pid}/status")


def read_io(pid: Pid) -> dict[str, int]:
    """Return the I/O counters. On Linux 6.1, this blocks while an ``execve`` closes a file on a dead mount."""
    return {name: int(value) for name, value in _read_fields(f"{pid}/io").items() if value}


def read_name(pid: Pid) -> str:
    return _read(f"{pid}/comm").removesuffix("\n")


def read_arguments(pid: Pid) -> list[str]:
    """Return the arguments, which can hold passwords. An exiting process has a single empty one.

    This blocks while the process holds its memory lock, as in a wedged driver or on a dead mount.
    """
    return _read(f"{pid}/cmdline").rstrip("\0").split("\0")


def read_environ(pid: Pid) -> dict[str, str]:
    """Return the environment with which the process started."""
    entries = (entry.partition("=") for entry in _read(f"{pid}/environ").split("\0") if entry)
    return {name: value for name, _, value in entries}


def read_wait_channel(pid: Pid) -> str:
    """Return the kernel function in which the process sleeps. It is "0" if it runs, or if symbols are hidden."""
    return _read(f"{pid}/wchan")


def read_link(pid: Pid, name: str) -> str:
    """Return the target of a link, such as ``exe`` or ``fd/0``."""
    return os.readlink(f"{ROOT}/{pid}/{name}")


def read_open_flags(pid: Pid, descriptor: int) -> int:
    return int(_read_fields(f"{pid}/fdinfo/{descriptor}")["flags"], 8)


def read_offsets(pid: Pid) -> list[tuple[int, int, bool]]:
    """Return the descriptor, position and writability of each open file that is not at 0, as pipes and sockets are."""
    files = []
    for descriptor in _list_numbers(f"{ROOT}/{pid}/fdinfo"):
        with suppress(OSError, KeyError):
            fields = _read_fields(f"{pid}/fdinfo/{descriptor}")
            if offset := int(fields["pos"]):
                files.append((descriptor, offset, int(fields["flags"], 8) & os.O_ACCMODE != os.O_RDONLY))
    return files


def list_open_files(pid: Pid) -> set[str]:
    """Return the paths and sockets that a process has open. ``name_socket`` gives the name of a socket."""
    files = set()
    for descriptor in _list_numbers(f"{ROOT}/{pid}/fd"):
        with suppress(FileNotFoundError):
            files.add(read_link(pid, f"fd/{descriptor}"))
    return files


def name_socket(inode: int) -> str:
    return f"socket:[{inode}]"


def read_boot_id() -> str:
    return _read("sys/kernel/random/boot_id").strip()


def can_bind_any_address(ip_version: int) -> bool:
    return _read(f"sys/net/ipv{ip_version}/ip_nonlocal_bind").strip() == "1"


def read_vmstat(root: str = "") -> dict[str, int]:
    return {name: int(value) for name, value in re.findall(r"^(\w+) ([0-9]+)$", _read("vmstat", root), re.MULTILINE)}


def has_real_root_user(root: str = "") -> bool:
    """Return whether the root of this user namespace is the machine's root."""
    return _read("self/uid_map", root).split()[:2] == ["0", "0"]


@cache
def read_overflow_uid() -> int:
    """Return the ID that stands for each user whom this user namespace does not map."""
    return int(_read("sys/kernel/overflowuid"))


def maps_all_users() -> bool:
    return _read("self/uid_map").split() == ["0", "0", str(_UID_COUNT)]


def read_cgroups(root: str = "") -> dict[str, str]:
    """Return this process's relative cgroup path for each controller. The key of cgroup v2 is empty."""
    paths: dict[str, str] = {}
    for controllers, path in re.findall(r"^[0-9]+:([^:\n]*):/*(.*)$", _read("self/cgroup", root), re.MULTILINE):
        paths |= dict.fromkeys(controllers.split(","), path)
    return paths


def list_mounts(root: str = "") -> list[Mount]:
    """Return the mounts. Of those on the same path, the last hides the others."""
    mounts = []
    for line in _read("self/mountinfo", root).split("\n"):
        if found := _MOUNT.fullmatch(line):
            device, escaped, mode, fs_type, device_mode = found.groups()
            # The kernel escapes characters such as spaces in octal.
            path = re.sub(r"\\([0-7]{3})", lambda code: chr(int(code[1], 8)), escaped)
            mounts.append(Mount(device, path, fs_type, is_writable=mode == device_mode == "rw"))
    return mounts


def list_abstract_sockets() -> list[str]:
    """Return the names of the abstract Unix sockets, once for each listener and each accepted connection."""
    return re.findall(r" @(\S+)$", _read("net/unix"), re.MULTILINE)


def format_tcp_address(packed: bytes, port: int) -> str:
    # The kernel prints each 32-bit word in native byte order.
    words = struct.unpack(f"={len(packed) // 4}I", packed)
    return "".join(f"{word:08X}" for word in words) + f":{port:04X}"


def find_sockets(addresses: Collection[str], state: str) -> Iterator[tuple[int, int]]:
    """Yield the UID and the inode of each TCP socket in ``state`` whose address columns end with one of these."""
    for table in _read_tcp_tables():
        for address in addresses:
            for rest in table.split(f"{address} {state} ")[1:]:
                # The fields after the state are: queues, timer, retransmits, UID, timeout, inode.
                fields = rest.split(None, 6)
                yield int(fields[3]), int(fields[5])


def list_listeners() -> Iterator[tuple[bytes, int]]:
    """Yield the packed address and the inode of each listening TCP socket."""
    for table in _read_tcp_tables():
        for row in map(str.split, table.splitlines()):
            if row[3] == TCP_LISTENING:
                words = struct.iter_unpack(">I", bytes.fromhex(row[1].partition(":")[0]))
                yield b"".join(struct.pack("=I", *word) for word in words), int(row[9])


def _read_tcp_tables() -> Iterable[str]:
    for name in TCP_TABLES:
        # A machine without IPv6 has no table for it.
        with suppress(OSError):
            yield _read(name)
