"""Appends lines to a file that may be rotated, on a disk that may fill up."""

from __future__ import annotations

import errno
import os
import stat
from abc import ABC, abstractmethod
from contextlib import suppress
from pathlib import Path


class Appender(ABC):
    """An append-only file. The constructor raises OSError; failed writes are counted and reported instead.

    A new file is private, because logs quote the program's errors. An existing one keeps its mode.
    """

    def __init__(self, path: Path) -> None:
        self.path = path
        self._lost_lines = 0
        self._has_partial_line = False
        self._descriptor = self._open()

    def close(self) -> None:
        """Close the file if it is open. Later writes are discarded."""
        descriptor, self._descriptor = self._descriptor, -1
        if descriptor >= 0:
            # NFS reports deferred write errors on close.
            try:
                os.close(descriptor)
            except OSError as error:
                self._report_failure(error)

    @abstractmethod
    def _validate(self, descriptor: int) -> None:
        """Raise OSError if this type of file is unsuitable."""

    @abstractmethod
    def _reopen_if_needed(self) -> None:
        """Call ``_switch_file`` if the next line belongs in a new file."""

    @abstractmethod
    def _report_failure(self, error: OSError) -> None:
        """Report the first of a series of failed writes."""

    @abstractmethod
    def _report_recovery(self, lost: int) -> None:
        """Report that writing works again. ``lost`` is the number of lines that could not be written."""

    def _append(self, data: bytes, lines: int = 1) -> None:
        if self._descriptor < 0:
            return
        try:
            self._reopen_if_needed()
            data = b"\n" + data if self._has_partial_line else data
            self._has_partial_line = os.write(self._descriptor, data) < len(data)
            if self._has_partial_line:
                raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        except OSError as error:
            if not self._lost_lines:
                self._report_failure(error)
            self._lost_lines += lines
            return
        lost, self._lost_lines = self._lost_lines, 0
        if lost:
            self._report_recovery(lost)

    def _is_current(self) -> bool:
        """Return whether the path still names the open file."""
        try:
            return os.path.samestat(os.fstat(self._descriptor), os.stat(self.path))
        except FileNotFoundError:
            return False

    def _switch_file(self) -> None:
        is_new = not os.path.exists(self.path)
        old, self._descriptor = self._descriptor, self._open()
        self._has_partial_line &= os.fstat(self._descriptor).st_size > 0
        if is_new:
            # Keep admitting the readers whom the user has chosen.
            with suppress(OSError):
                os.fchmod(self._descriptor, stat.S_IMODE(os.fstat(old).st_mode))
        os.close(old)

    def _open(self) -> int:
        descriptor = os.open(self.path, os.O_WRONLY | os.O_CREAT | os.O_APPEND | os.O_NONBLOCK, 0o600)
        try:
            self._validate(descriptor)
        except OSError:
            os.close(descriptor)
            raise
        return descriptor
