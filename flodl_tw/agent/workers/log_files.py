"""Per-rank output logs and error files."""

from __future__ import annotations

import contextlib
import errno
import math
import os
import shutil
import stat
import tempfile
import time
from collections.abc import Callable, Iterable, Mapping
from functools import cache, partial
from pathlib import Path
from typing import Final, NamedTuple

from flodl_tw.agent.rank_site import flodl_exits
from flodl_tw.agent.rank_site.flodl_errors import CRASH_SUFFIX, SUFFIX
from flodl_tw.agent.workers.guardian import ERROR_DIR_PREFIX
from flodl_tw.agent.workers.log_directory import LogDirectory
from flodl_tw.core.diagnosis.exit_record import ExitRecord, read_exit_file
from flodl_tw.core.diagnosis.stderr import MAX_ERROR_FILE, read_error_file, read_traceback_file
from flodl_tw.core.wire.rank_errors import RankError
from flodl_tw.util.output_writer import STDERR, STDOUT, OutputWriter
from flodl_tw.util.threads import BoundedCaller

MAX_EXIT_AGE_SECS: Final = 60.0
"""A wrapper script that runs for longer after its interpreter's exit has survived it."""
MAX_DISK_WAIT_SECS: Final = 2.0
TRAINER_SUFFIX: Final = ".trainer"
SHARED_MEMORY_DIR: Final = "/dev/shm"  # noqa: S108  Each round has a private directory in it.
_temp_dir = BoundedCaller("errors", MAX_DISK_WAIT_SECS)
"""Shared by all rounds, so that a hung temporary directory holds only one thread."""


@cache
def _get_dir_prefix() -> str:
    """Return a prefix unique to this process, because the temporary directory may be shared."""
    return f"{ERROR_DIR_PREFIX}{os.urandom(8).hex()}-"


def _find_temp_dir() -> str:
    """Return a writable temporary directory, or raise FileNotFoundError. A read-only container has only /dev/shm."""
    try:
        return tempfile.gettempdir()
    except FileNotFoundError:
        if os.access(SHARED_MEMORY_DIR, os.W_OK | os.X_OK):
            return SHARED_MEMORY_DIR
        raise FileNotFoundError(errno.ENOENT, "no temporary directory is writable") from None


def error_path_prefix() -> str | None:
    """Return the path prefix of this agent's error file directories, or None if there is no temporary directory."""
    try:
        return os.path.join(_find_temp_dir(), _get_dir_prefix())
    except OSError:
        return None


class LogFiles:
    """One round's ``rank.NNN[.round-R].out`` and ``.err`` files, opened for appending.

    ``close_descriptor`` is called with each descriptor after its last write.
    """

    def __init__(
        self,
        directory: LogDirectory | None,
        log: Callable[[str], None],
        close_descriptor: Callable[[int], None] = lambda descriptor: None,
    ) -> None:
        self._directory = directory
        self._log = log
        self._close_descriptor = close_descriptor
        self._open: dict[Path, int] = {}
        self._missing: set[Path] = set()
        self._queued: set[Path] = set()
        """The files whose check has not started. Checks must not pile up behind a hung mount."""

    def files(self, rank: int, number: int = 0) -> Mapping[int, int]:
        """Return a rank's log descriptors by stream. Log and skip files that cannot be opened."""
        if self._directory is None:
            return {}
        found = {}
        suffix = f".round-{number}" if number else ""
        for stream, extension in ((STDOUT, "out"), (STDERR, "err")):
            path = self._directory.path / f"rank.{rank:03d}{suffix}.{extension}"
            try:
                if path not in self._open:
                    self._open[path] = self._open_log(path)
                found[stream] = self._open[path]
            except OSError as error:
                self._log(f"--log-dir: cannot open {path} ({error.strerror}); continuing without it")
        return found

    def restore(self, sink: OutputWriter) -> None:
        """Reopen files that were removed or rotated. This uses the writer's threads, because a mount can hang."""
        for path, descriptor in self._open.items():
            if path not in self._queued:
                self._queued.add(path)
                sink.submit(descriptor, partial(self._reopen, path, descriptor, partial(sink.from_thread, self._log)))

    def _reopen(self, path: Path, descriptor: int, log: Callable[[str], object]) -> None:
        self._queued.discard(path)
        with contextlib.suppress(OSError):
            if os.path.samestat(os.fstat(descriptor), path.stat()):
                self._missing.discard(path)
                return
        try:
            with open(self._open_log(path), "ab") as file:
                os.dup2(file.fileno(), descriptor, inheritable=False)
        except OSError as error:
            if path not in self._missing:
                self._missing.add(path)
                log(f"--log-dir: cannot reopen {path} ({error.strerror}); retrying until it is back")
        else:
            log(f"--log-dir: reopened {path}, which was removed or replaced")

    def _open_log(self, path: Path) -> int:
        assert self._directory is not None
        # Without the sticky bit on --log-dir, another user could replace the directory after it has been checked.
        with self._directory.open() as directory:
            return _open_regular(path.name, os.O_WRONLY | os.O_APPEND | os.O_CREAT, directory)

    def close(self) -> None:
        for descriptor in self._open.values():
            self._close_descriptor(descriptor)
        self._open.clear()


class Uncaught(NamedTuple):
    """An exception that ended the main thread of the process ``pid``."""

    pid: int
    error: RankError


class ErrorFiles:
    """A private directory for one round, in which ``flodl_errors`` and torch's ``@record`` write exceptions.

    While its file system hangs, the files count as missing, and the agent takes exceptions from stderr instead.
    """

    def __init__(self) -> None:
        self._directory: Path | None = None

    def open(self, log: Callable[[str], None]) -> None:
        try:
            directory = Path(_find_temp_dir(), _get_dir_prefix() + os.urandom(8).hex()).absolute()
            # After a timeout, ``restore`` creates the directory, so the round does not lose its diagnoses.
            with contextlib.suppress(TimeoutError):
                _temp_dir.call(partial(directory.mkdir, mode=0o700))
            self._directory = directory
        except OSError as error:
            log(
                f"cannot create the error file directory ({error.strerror}), so a rank's exception is reported only "
                "if it is printed on stderr; set TMPDIR to a writable directory"
            )

    def restore(self, log: Callable[[str], None]) -> None:
        """Recreate the directory after a cleaner such as systemd-tmpfiles has removed it."""
        if self._directory is not None:
            with contextlib.suppress(OSError):
                _temp_dir.call(partial(self._directory.mkdir, mode=0o700))
                log(f"recreated the temporary directory {self._directory}, which was removed")

    def path(self, rank: int) -> str | None:
        return None if self._directory is None else str(self._directory / f"rank.{rank:03d}.json")

    def read(self, rank: int) -> RankError | None:
        """Return the exception that ``@record`` wrote, or None if it is missing or unreadable."""
        return read_error_file(self._read(rank, ""))

    def find_tracebacks(self, ranks: Iterable[int]) -> set[int]:
        """Return those of the ranks that have a traceback file."""
        paths = {rank: path + SUFFIX for rank in ranks if (path := self.path(rank))}
        try:
            return _temp_dir.call(lambda: {rank for rank, path in paths.items() if os.path.lexists(path)})
        except TimeoutError:
            return set()

    def read_traceback(self, rank: int) -> Uncaught | None:
        """Return the exception that ended one of the rank's interpreters, if it was recorded."""
        return self._read_uncaught(rank, SUFFIX)

    def read_crash(self, rank: int) -> RankError | None:
        """Return the last exception that ended one of the rank's distributed programs, however long ago."""
        uncaught = self._read_uncaught(rank, CRASH_SUFFIX)
        return None if uncaught is None else uncaught.error

    def _read_uncaught(self, rank: int, suffix: str) -> Uncaught | None:
        pid, _, rest = self._read(rank, suffix).partition(b"\n")
        error = read_traceback_file(rest) if pid.isdigit() and len(pid) < 10 else None
        return None if error is None else Uncaught(int(pid), error)

    def read_exit(self, rank: int, pid: int) -> ExitRecord | None:
        """Return the rank's call of ``sys.exit``, if the process ``pid`` made it, or another one did so recently."""
        record = read_exit_file(self._read(rank, flodl_exits.SUFFIX))
        if record is None or record.pid == pid:
            return record
        return record if self.read_exit_age(rank) < MAX_EXIT_AGE_SECS else None

    def read_exit_age(self, rank: int) -> float:
        """Return the seconds since the rank's call of ``sys.exit``, or infinity if none is recorded."""
        try:
            return time.time() - _stat(f"{self.path(rank)}{flodl_exits.SUFFIX}").st_mtime
        except OSError:
            return math.inf

    def get_step_path(self) -> str | None:
        """Return the path of rank 0's step file, which ``StepReporter`` reads."""
        return None if self._directory is None else str(self._directory / "step.json")

    def get_trainer_path(self, rank: int) -> str:
        """Return the path of the status file that ``flodl_resume.handlers`` writes, or an empty string."""
        path = self.path(rank)
        return "" if path is None else path + TRAINER_SUFFIX

    def read_trainer_pid(self, rank: int) -> int | None:
        """Return the rank's process whose SIGTERM handler is that of ``--auto-resume``, if any."""
        pid = self._read(rank, TRAINER_SUFFIX)
        return int(pid) if pid.isdigit() and len(pid) < 10 else None

    def lacks_trainer(self, ranks: Iterable[int]) -> bool:
        """Return whether it is known that none of these ranks has called ``Trainer.train``."""
        paths = list(map(self.get_trainer_path, ranks))
        try:
            return self._directory is not None and not _temp_dir.call(lambda: any(map(os.path.lexists, paths)))
        except TimeoutError:
            return False

    def read_earliest(self, ranks: Iterable[int]) -> bytes:
        """Return the contents of the first file that ``@record`` wrote in one of these ranks, if any."""
        times = {}
        for rank in ranks:
            with contextlib.suppress(OSError):
                times[rank] = _stat(self.path(rank) or "").st_mtime_ns
        return self._read(min(times, key=times.__getitem__), "") if times else b""

    def discard(self, rank: int) -> None:
        """Remove the records of an exception that the rank has survived."""
        if (path := self.path(rank)) is not None:
            for suffix in ("", SUFFIX):
                with contextlib.suppress(OSError):
                    _temp_dir.call(partial(os.unlink, path + suffix))

    def _read(self, rank: int, suffix: str) -> bytes:
        """Return a file's contents, or nothing if it is missing, unreadable or too large."""
        path = self.path(rank)
        if path is None:
            return b""
        try:
            data = _temp_dir.call(partial(_read_record, path + suffix))
        except OSError:
            return b""
        return data if len(data) <= MAX_ERROR_FILE else b""

    def close(self) -> None:
        if self._directory is not None:
            # The guardian removes what is left when the agent exits.
            with contextlib.suppress(TimeoutError):
                _temp_dir.call(partial(shutil.rmtree, self._directory, ignore_errors=True))
            self._directory = None


def _stat(path: str) -> os.stat_result:
    return _temp_dir.call(partial(os.lstat, path))


def _read_record(path: str) -> bytes:
    with open(_open_regular(path, os.O_RDONLY), "rb") as file:
        return file.read(MAX_ERROR_FILE + 1)


def _open_regular(path: str, flags: int, directory: int | None = None) -> int:
    """Open a regular file, without blocking if a rank has replaced it with a FIFO."""
    flags |= os.O_NOFOLLOW | os.O_NONBLOCK | os.O_NOCTTY | os.O_CLOEXEC
    descriptor = os.open(path, flags, 0o600, dir_fd=directory)
    if not stat.S_ISREG(os.fstat(descriptor).st_mode):
        os.close(descriptor)
        raise OSError(errno.EEXIST, "it is not a regular file")
    return descriptor
