"""Finds full file systems. Only the script may know where it writes, so every writable mount is checked."""

from __future__ import annotations

import os
import re
import threading
import time
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple

from flodl_tw.agent.evidence.job import LocalJob
from flodl_tw.agent.gpu.detection import run_tools
from flodl_tw.core.wire.host_changes import COLLECT_SECS, Change, ChangeKind
from flodl_tw.util import proc

MOUNT_SECS: Final = COLLECT_SECS - 1
STAGGER_SECS: Final = 0.01
"""Time for a mount to answer before the next thread starts, so that fast mounts need one thread at a time."""
MAX_THREADS: Final = 64
MAX_REPORTED: Final = 4
FULL_BYTES: Final = 64 << 20
FULL_SHARE: Final = 0.05
"""A file system is full below both bounds, because a write can fail before the last block is used."""
# These are file system types as Linux shows them in /proc/self/mounts, not checked against a release.
_PSEUDO_TYPE: Final = re.compile(
    r"autofs|proc|sysfs|cgroup2?|dev(pts|tmpfs)|mqueue|hugetlbfs|nsfs|nfsd|rpc_pipefs|binfmt_misc|bpf|pstore|fusectl"
    r"|(debug|trace|config|security|efivar|selinux)fs|fuse\.(lxcfs|portal|gvfsd-fuse)"
)
_SYSTEM_PATH: Final = re.compile(r"/(proc|sys|etc|dev(?!/shm))/")
"""Container runtimes mount single files here."""


class Space(NamedTuple):
    block_bytes: int
    blocks: int
    free_blocks: int
    available_blocks: int
    """The free blocks that are not reserved for root."""
    inodes: int
    free_inodes: int


def read_space(path: str, fs_type: str) -> Space:
    if fs_type.startswith("fuse"):
        # A thread that waits for a FUSE server cannot be killed, and would keep the agent from exiting.
        [(_, text)] = run_tools([("stat", "-f", "-c", "%S %b %f %a %c %d", path)], {}, MOUNT_SECS)
        return Space(*map(int, text.split()))
    found = os.statvfs(path)
    return Space(found.f_frsize, found.f_blocks, found.f_bfree, found.f_bavail, found.f_files, found.f_favail)


class Disks:
    def __init__(self, root: Path = Path("/")) -> None:
        self._proc = str(root / "proc")
        self._threads: dict[str, threading.Thread] = {}
        self._most_free: dict[tuple[ChangeKind, str], int] = {}
        """The most room that each file system has had since the agent's first round began."""

    @property
    def unread(self) -> list[str]:
        """The mounts that have not answered."""
        return [path for path, thread in list(self._threads.items()) if thread.is_alive()]

    def read(self, job: LocalJob) -> list[Change]:
        """Return the file systems that are full."""
        mounts = self._list_mounts()
        is_root = self._is_root()

        changes: list[Change] = []
        for path, space in self._read_spaces(mounts).items():
            fs_type = mounts[path]
            has_reserve = is_root and fs_type.startswith(("ext", "overlay"))
            free_blocks = space.free_blocks if has_reserve else space.available_blocks
            changes += self._check_blocks(path, space, free_blocks)
            changes += self._check_inodes(path, space, fs_type)
        return changes

    def find_changes(self, before: object, job: LocalJob) -> Iterator[Change]:
        # Every container's overlay is full if the disk under it is.
        changes = sorted(self.read(job), key=lambda change: (change.may_be_unrelated, len(change.subject)))
        yield from changes[:MAX_REPORTED]

    def _check_blocks(self, path: str, space: Space, free_blocks: int) -> Iterator[Change]:
        """Record the ``free_blocks``, which this user may fill, and yield a change if the file system is full."""
        most_free = self._update_most_free(ChangeKind.DISK_FULL, path, free_blocks)
        has_few_bytes = free_blocks * space.block_bytes < FULL_BYTES
        # The share never counts the reserve. ext4 keeps some blocks even from root, and they can exceed FULL_SHARE.
        if has_few_bytes and space.available_blocks < FULL_SHARE * space.blocks:
            was_always_nearly_full = most_free <= 2 * free_blocks
            yield Change(ChangeKind.DISK_FULL, path, may_be_unrelated=was_always_nearly_full)

    def _check_inodes(self, path: str, space: Space, fs_type: str) -> Iterator[Change]:
        """Record the free inodes, and yield a change if there is none."""
        most_free = self._update_most_free(ChangeKind.INODES_FULL, path, space.free_inodes)
        was_always_full = most_free == 0
        # Some FUSE servers, such as ceph-fuse, never report a free inode.
        if was_always_full and fs_type.startswith("fuse"):
            return
        if space.inodes > 0 and not space.free_inodes:
            yield Change(ChangeKind.INODES_FULL, path, may_be_unrelated=was_always_full)

    def _update_most_free(self, kind: ChangeKind, path: str, free: int) -> int:
        """Record a reading, and return the highest one so far."""
        self._most_free[kind, path] = max(free, self._most_free.get((kind, path), 0))
        return self._most_free[kind, path]

    def _is_root(self) -> bool:
        # The root of a user namespace may not use the reserved blocks, unless it is mapped to the machine's root.
        with suppress(OSError):
            return os.geteuid() == 0 and proc.has_real_root_user(self._proc)
        return False

    def _list_mounts(self) -> dict[str, str]:
        """Return the shortest mount point of each writable file system, with its type."""
        topmost = {}
        with suppress(OSError):
            topmost = {mount.path: mount for mount in proc.list_mounts(self._proc)}

        devices: dict[str, tuple[str, str]] = {}
        for path in sorted(topmost, key=len):
            mount = topmost[path]
            if mount.is_writable and not _PSEUDO_TYPE.fullmatch(mount.fs_type) and not _SYSTEM_PATH.match(path):
                devices.setdefault(mount.device, (path, mount.fs_type))
        return dict(devices.values())

    def _read_spaces(self, mounts: dict[str, str]) -> dict[str, Space]:
        """Query each mount in a thread of its own, unless an earlier query is still waiting for it."""
        spaces = {}
        started = []
        deadline = time.monotonic() + MOUNT_SECS

        def query(path: str) -> None:
            with suppress(OSError, ValueError, TypeError):
                spaces[path] = read_space(path, mounts[path])

        for path in mounts:
            self._threads = {name: self._threads[name] for name in self.unread}
            if path not in self._threads and len(self._threads) < MAX_THREADS:
                thread = self._threads[path] = threading.Thread(target=query, args=(path,), name="mount", daemon=True)
                thread.start()
                thread.join(STAGGER_SECS)
                started.append(thread)

        for thread in started:
            thread.join(max(0, deadline - time.monotonic()))
        return dict(spaces)
