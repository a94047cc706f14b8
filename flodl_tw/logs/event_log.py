"""The event log: one line of JSON per event."""

from __future__ import annotations

import contextlib
import errno
import os
import stat
from collections.abc import Sequence
from pathlib import Path

from twisted.application.service import Service
from twisted.logger import Logger

from flodl_tw.core.errors import SettingError
from flodl_tw.core.run.events import Event
from flodl_tw.core.status.json_log import format_event_line
from flodl_tw.logs.appender import Appender
from flodl_tw.logs.journal import Journal
from flodl_tw.util.io_thread import FileIoExecutor

_log = Logger()


class LineFile(Appender):
    """A regular file that is recreated if it is moved away. Write errors are logged under ``name``."""

    def __init__(self, path: Path, name: str) -> None:
        super().__init__(path)
        self._name = name

    def write(self, *lines: str) -> None:
        """Append lines without raising."""
        self._append("\n".join((*lines, "")).encode(), len(lines))

    def reopen(self) -> None:
        """Recreate the file if it was moved away."""
        with contextlib.suppress(OSError):
            # The next write reports any error.
            self._reopen_if_needed()

    def _reopen_if_needed(self) -> None:
        if not self._is_current():
            self._switch_file()

    def _validate(self, descriptor: int) -> None:
        if not stat.S_ISREG(os.fstat(descriptor).st_mode):
            raise OSError(errno.EINVAL, "not a regular file")

    def _report_failure(self, error: OSError) -> None:
        hint = "check the disk; the run continues and writing is retried at the next event"
        _log.error("{name} cannot be written ({error}): {hint}", name=self._name, error=error.strerror, hint=hint)

    def _report_recovery(self, lost: int) -> None:
        _log.warn("{name} is writable again; lines lost: {count}", name=self._name, count=lost)


class EventLog(LineFile, Service):
    """Writes the journal to the ``--event-log`` file. Raises SettingError if the file cannot be opened."""

    def __init__(self, path: Path, journal: Journal, disk: FileIoExecutor) -> None:
        try:
            super().__init__(path, f"--event-log {path}")
        except OSError as error:
            hint = "choose a writable file, or use --log-format json to get every event in the log"
            raise SettingError("--event-log", path, f"it cannot be written ({error.strerror})", hint) from None
        self._disk = disk
        journal.listen_to_batches(self._record)

    def _record(self, events: Sequence[Event]) -> None:
        self._disk.append(self.path, lambda lines: self.write(*lines), [format_event_line(event) for event in events])

    def stopService(self) -> None:
        super().stopService()
        self._disk.submit(self.path, self.close)
