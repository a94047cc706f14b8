"""Replay protection: a captured hello must not admit another address, even in a later run."""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final

from twisted.application.service import Service
from twisted.logger import Logger

from flodl_tw.logs.event_log import LineFile
from flodl_tw.util.files import write_atomically
from flodl_tw.util.io_thread import FileIoExecutor

MAX_HELLOS: Final = 1 << 16
"""Size of the LRU cache. Only token holders can add entries."""
_log = Logger()


class HelloReplayCache(Service):
    """Maps the authentication tag of each hello to its first sender, for clients that do not support challenges.

    Tags depend on the token. Entries persist in ``path``, if set; I/O errors are only logged.
    """

    def __init__(self, path: Path | None = None, disk: FileIoExecutor | None = None) -> None:
        self._senders: OrderedDict[str, str] = OrderedDict()
        self._path = path
        self._disk = disk or FileIoExecutor()
        self._file: LineFile | None = None
        self._failed_path: Path | None = None
        """Set until the file can be opened again after an error."""
        self._lines = 0

    def startService(self) -> None:
        super().startService()
        self.load()

    def stopService(self) -> None:
        super().stopService()
        self._disk.submit(self._path, self._close)

    def check_and_record(self, tag: bytes, address: str) -> str | None:
        """Record the hello's first sender. Return that address if it differs from ``address``, otherwise None."""
        name = tag.hex()
        first_sender = self._senders.get(name)
        if first_sender is None:
            self._senders[name] = address
            if len(self._senders) > MAX_HELLOS:
                self._senders.popitem(last=False)
            self._write(f"{name} {address}")
        elif first_sender == address:
            self._senders.move_to_end(name)
        return None if first_sender == address else first_sender

    def load(self) -> None:
        """Load the cache file.

        With ``--drain``, call this only after the old controller has stopped admitting hosts.
        """
        path = self._path
        if path is None:
            return
        try:
            text = path.read_text("ascii", "replace") if path.exists() else ""
        except OSError as error:
            self._report_error(path, error)
            self._path = None
            return
        # Skip a partial last line left by a killed controller.
        lines = [line.split() for line in text.split("\n")[:-1]]
        self._senders.update([(line[0], line[1]) for line in lines if len(line) == 2][-MAX_HELLOS:])
        self._compact(path)

    def _compact(self, path: Path) -> None:
        text = "".join(f"{tag} {address}\n" for tag, address in self._senders.items())
        self._lines = len(self._senders)
        self._disk.submit(path, lambda: self._replace(path, text))

    def _close(self) -> None:
        if self._file is not None:
            self._file.close()
            self._file = None

    def _replace(self, path: Path, text: str) -> None:
        self._close()
        try:
            write_atomically(path, text)
            self._open(path)
        except OSError as error:
            self._failed_path = path
            self._report_error(path, error)

    def _open(self, path: Path) -> None:
        self._file = LineFile(path, f"the hello replay cache ({path})")
        self._failed_path = None

    def _write(self, line: str) -> None:
        if self._path is None:
            return
        self._disk.append(self._path, self._append, [line])
        self._lines += 1
        if self._lines >= 2 * MAX_HELLOS:
            self._compact(self._path)

    def _append(self, lines: Sequence[str]) -> None:
        if self._failed_path is not None:
            with suppress(OSError):
                self._open(self._failed_path)
        if self._file is not None:
            self._file.write(*lines)

    def _report_error(self, path: Path, error: OSError) -> None:
        risk = "a captured hello could be replayed after the controller restarts"
        _log.warn("{path} cannot be used ({error}): {risk}", path=str(path), error=error.strerror, risk=risk)
