"""Stores the record from which a restarted controller resumes its run (``--resume-timeout``)."""

from __future__ import annotations

import fcntl
import os
from contextlib import suppress
from pathlib import Path

from zope.interface import implementer

from flodl_tw.controller.failover import IRunStore
from flodl_tw.storage.state_dir import open_lock


@implementer(IRunStore)
class FileRunStore:
    """Saves run state in a locked, private file. Its path has no host name, so that a replacement machine finds it."""

    def __init__(self, state_dir: Path, port: int) -> None:
        self._path = state_dir / f"{port}.failover" / "record.jsonl"
        self.location = str(self._path)
        self._lock: int | None = None

    def _acquire(self) -> None:
        """Take the lock, or take it again if its file was removed."""
        with suppress(FileNotFoundError):
            if self._lock is not None and os.path.samestat(os.fstat(self._lock), self._path.with_name("lock").stat()):
                return
        self.close()
        directory = self._path.parent
        directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        _sync_directory(directory.parent)
        self._lock = open_lock(directory)
        try:
            fcntl.flock(self._lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except OSError as error:
            self.close()
            reason = "another controller holds its lock" if isinstance(error, BlockingIOError) else error.strerror
            raise OSError(error.errno, reason) from None

    def load(self) -> bytes | None:
        self._acquire()
        try:
            return self._path.read_bytes()
        except FileNotFoundError:
            return None

    def save(self, data: bytes) -> None:
        self._acquire()
        temp = self._path.with_suffix(".tmp")
        temp.unlink(missing_ok=True)
        with open(temp, "xb", opener=lambda path, flags: os.open(path, flags, 0o600)) as file:
            file.write(data)
            file.flush()
            os.fsync(file.fileno())
        temp.replace(self._path)
        _sync_directory(self._path.parent)

    def close(self) -> None:
        if self._lock is not None:
            os.close(self._lock)
            self._lock = None


def _sync_directory(path: Path) -> None:
    descriptor = os.open(path, os.O_RDONLY | os.O_DIRECTORY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)
