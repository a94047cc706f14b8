"""Log destinations for ``twistd`` and ``twist``: a rotating file, or non-blocking standard output."""

from __future__ import annotations

import atexit
import errno
import fcntl
import os
import select
import stat
import sys
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import lru_cache
from itertools import count
from pathlib import Path
from typing import Final, TextIO, cast

from twisted.logger import (
    FileLogObserver,
    ILogObserver,
    LogEvent,
    Logger,
    LogLevel,
    eventAsJSON,
    eventAsText,
    formatEventAsClassicLogText,
    formatTime,
)
from twisted.python.usage import Options

from flodl_tw.core.errors import SettingError
from flodl_tw.core.status.json_log import format_event_line, format_json_line
from flodl_tw.core.tokens import format_path, redact_known_tokens
from flodl_tw.logs.appender import Appender
from flodl_tw.util import proc
from flodl_tw.util.io_thread import FileIoExecutor, create_io_executor
from flodl_tw.util.output_writer import STDERR, STDOUT, OutputWriter
from flodl_tw.util.reactor import IReactor

MAX_QUEUED_BYTES: Final = 1 << 20
FLUSH_SECS: Final = 1.0
"""Timeout for a stalled reader during shutdown."""
DISK_FULL_RETRY_SECS: Final = 10.0
MAX_FILE_BYTES: Final = 1_000_000
_log = Logger()
_outputs: list[TwistdLog] = []
# Formatting the time is half the cost of a line, and the result changes only once a second.
_format_second = lru_cache(maxsize=1)(formatTime)


class StandardOutput:
    """Writes to standard output from a thread, dropping and counting lines if the reader falls too far behind.

    After shutdown there may be no thread, so it writes only what fits without blocking.
    """

    def __init__(self, reactor: IReactor, descriptor: int = STDOUT) -> None:
        self._clock = reactor
        self._descriptor = descriptor
        self._encoding = getattr(sys.stdout, "encoding", None) or "utf-8"
        self._sink = OutputWriter(
            lambda: None,
            self._report_dropped,
            reactor.callFromThread,
            MAX_QUEUED_BYTES,
            MAX_QUEUED_BYTES // 2,
            self._on_error,
        )
        self._dropped = 0
        self._finished = False
        reactor.addSystemEventTrigger("after", "shutdown", self.finish)
        atexit.register(self.finish)

    def write(self, text: str) -> None:
        data = text.encode(self._encoding, "backslashreplace")
        if self._finished:
            self._write_now(data)
        elif self._sink.paused or self._descriptor in self._sink.broken:
            self._dropped += 1
        else:
            self._sink.write(self._descriptor, data)

    def flush(self) -> None:
        """Do nothing: writes are queued immediately."""

    def finish(self) -> None:
        """Wait for queued output while the reader makes progress."""
        if not self._finished:
            self._finished = True
            self._sink.close(FLUSH_SECS)
            self._report_dropped()

    def _write_now(self, data: bytes) -> None:
        # There is nowhere to report an error.
        with suppress(OSError):
            if select.select([], [self._descriptor], [], 0)[1]:
                os.write(self._descriptor, data[: select.PIPE_BUF])

    def _report_dropped(self) -> None:
        dropped, self._dropped = self._dropped, 0
        if dropped:
            _log.warn("standard output was blocked; log lines lost: {dropped}", dropped=dropped)

    def _on_error(self, descriptor: int, error: OSError) -> None:
        if error.errno in (errno.ENOSPC, errno.EDQUOT):
            self._clock.callLater(DISK_FULL_RETRY_SECS, self._retry)

    def _retry(self) -> None:
        self._sink.retry(self._descriptor)
        self._report_dropped()


class RotatingLogFile(Appender):
    """A size-rotated log file that several processes may share. Write errors go to standard error."""

    def __init__(self, path: str, disk: FileIoExecutor) -> None:
        self._disk = disk
        self._should_reopen = False
        self._has_reopen_failed = False
        try:
            super().__init__(Path(os.path.abspath(path)))
        except OSError as error:
            problem = f"it cannot be written ({error.strerror})"
            hint = "choose a writable regular file, or omit it and use -n to log to standard output"
            raise SettingError("--logfile", str(self.path), problem, hint) from None

    def write(self, text: str) -> None:
        self._disk.append(self.path, self._write_lines, [text])

    def flush(self) -> None:
        """Do nothing: writes are queued immediately."""

    def reopen(self) -> None:
        """Reopen the path. If that fails, warn and keep using the old file."""
        # The flag makes the next write retry, in case a full I/O queue drops this job.
        self._should_reopen = True
        self._disk.submit(self.path, self._reopen_if_needed)

    def _write_lines(self, lines: Sequence[str]) -> None:
        self._append("".join(lines).encode("utf-8", "backslashreplace"), len(lines))

    def _validate(self, descriptor: int) -> None:
        # This rejects pipes but accepts /dev/null.
        os.lseek(descriptor, 0, os.SEEK_END)

    def _report_failure(self, error: OSError) -> None:
        self._print_error(f"it cannot be written ({error.strerror}): check the disk; the run continues without a log")

    def _report_recovery(self, lost: int) -> None:
        _log.warn("the log file is writable again; lines lost: {lost}", lost=lost)

    def _reopen_if_needed(self) -> None:
        """Rotate or reopen the file if necessary. After a failure, the next write retries."""
        should_reopen, self._should_reopen = self._should_reopen, False
        try:
            status = os.fstat(self._descriptor)
            is_deleted = not status.st_nlink and not self._is_current()
            if should_reopen or is_deleted or status.st_size >= MAX_FILE_BYTES:
                self._open_next()
            self._has_reopen_failed = False
        except BlockingIOError:
            # Another process is rotating the file; the next write opens the new one.
            self._should_reopen = should_reopen
        except OSError as error:
            self._should_reopen = should_reopen
            if not self._has_reopen_failed:
                self._has_reopen_failed = True
                reason = f"cannot be reopened ({error.strerror}): check the disk; still using the old file"
                self._print_error(f"it {reason}")
                _log.warn("--logfile {reason}", reason=reason)

    def _open_next(self) -> None:
        old = self._descriptor
        if os.fstat(old).st_size >= MAX_FILE_BYTES:
            # Only one of the processes sharing the file may rotate it.
            fcntl.flock(old, fcntl.LOCK_EX | fcntl.LOCK_NB)
            try:
                if self._is_current():
                    self._rotate()
            finally:
                fcntl.flock(old, fcntl.LOCK_UN)
        self._switch_file()

    def _rotate(self) -> None:
        """Shift the numbered backups and rename the file to ``PATH.1``, as Twisted does."""
        free = next(number for number in count(1) if not os.path.lexists(f"{self.path}.{number}"))
        for number in range(free, 1, -1):
            os.rename(f"{self.path}.{number - 1}", f"{self.path}.{number}")
        os.rename(self.path, f"{self.path}.1")

    def _print_error(self, reason: str) -> None:
        with suppress(OSError):
            os.write(STDERR, f"flodl-controller: --logfile {self.path}: {reason}\n".encode())


class LogOutput:
    """A log whose writes never block the reactor. ``format_event`` turns an event into lines."""

    def __init__(self, format_event: Callable[[LogEvent], str | None]) -> None:
        self._format_event = format_event
        self._file: RotatingLogFile | None = None

    def reopen(self) -> None:
        if self._file is not None:
            self._file.reopen()

    def _observe_file(self, name: str) -> ILogObserver:
        from twisted.internet import reactor

        disk = create_io_executor(reactor)
        self._file = RotatingLogFile(name, disk)
        disk.start()
        cast(IReactor, reactor).addSystemEventTrigger("after", "shutdown", disk.finish)
        return cast(ILogObserver, FileLogObserver(cast(TextIO, self._file), self._format_event))

    def _observe_stream(self, descriptor: int) -> ILogObserver:
        from twisted.internet import reactor

        stream = StandardOutput(cast(IReactor, reactor), descriptor)
        return cast(ILogObserver, FileLogObserver(cast(TextIO, stream), self._format_event))


class TwistdLog(LogOutput):
    """Provides twistd's log observer, unless ``--syslog`` or ``--logger`` is set."""

    observer: ILogObserver
    """Set by ``open``."""

    def __init__(self, twistd: Options, *, json: bool) -> None:
        super().__init__(format_json if json else format_text)
        self._twistd = twistd
        self._other_destination = None
        if twistd.get("logger"):
            self._other_destination = "the observer given by --logger"
        elif twistd["syslog"]:
            self._other_destination = "syslog"
        if self._other_destination is None:
            # twistd accepts only an importable name.
            twistd["logger"] = f"{__name__}.observer"
            _outputs.append(self)
        elif json:
            problem = "--syslog and --logger use their own formats"
            hint = "remove one of the options"
            raise SettingError("--log-format", "json", problem, hint)

    def open(self) -> str:
        """Open the log and return a description of its destination. Raise SettingError if it is not writable."""
        if self._other_destination is not None:
            return self._other_destination
        name = self._twistd["logfile"]
        if self._twistd["nodaemon"] and name in ("-", "/dev/stdout", None, ""):
            self.observer = self._observe_stream(STDOUT)
            return "standard output"
        if name == "-":
            raise SettingError("--logfile", name, "a daemon has no standard output", "name a file, or add -n")
        path = os.path.abspath(name or "twistd.log")
        self.observer = self._observe_file(path)
        return format_path(path)


class TwistLog(LogOutput):
    """Provides twist's log observer. If ``json`` is None, twist's own ``--log-format`` applies."""

    def __init__(self, twist: Options, *, json: bool | None) -> None:
        if json is None and twist["logFormat"] == "json":
            super().__init__(format_twisted_json)
        else:
            super().__init__(format_json if json else format_text)
        twist["fileLogObserverFactory"] = self._create_observer

    def _create_observer(self, stream: TextIO | None) -> ILogObserver:
        # The stream is None if the process started with that descriptor closed, which is now /dev/null.
        if stream is None:
            return self._observe_stream(STDOUT)
        # Only a regular file can be rotated. Links such as /dev/stdout must not be renamed.
        if stream not in (sys.stdout, sys.stderr) and stat.S_ISREG(os.lstat(stream.name).st_mode):
            with stream:
                _protect_new_file(stream.fileno())
                return self._observe_file(stream.name)
        return self._observe_stream(stream.fileno())


def _protect_new_file(descriptor: int) -> None:
    """Make a log private if twist has just created it with the umask. An older file keeps its mode."""
    status = os.fstat(descriptor)
    started_at = proc.read_stat(os.getpid()).start_ticks / os.sysconf("SC_CLK_TCK")
    process_age = time.clock_gettime(time.CLOCK_BOOTTIME) - started_at
    is_new = not status.st_size and time.time() - status.st_mtime <= process_age

    # A script may have created the file with a mode of its own just before it started twist with exec.
    umask = os.umask(0o077)
    os.umask(umask)
    if is_new and stat.S_IMODE(status.st_mode) == 0o666 & ~umask:
        # Some file systems have no modes.
        with suppress(OSError):
            os.fchmod(descriptor, 0o600)


def observer() -> ILogObserver:
    """Return the observer for ``twistd --logger``."""
    return _outputs[-1].observer


def format_text(event: LogEvent) -> str | None:
    if event.get("is_muted"):
        return None
    line = formatEventAsClassicLogText(event, lambda when: _format_second(when and int(when)))
    return None if line is None else redact_known_tokens(line)


def format_twisted_json(event: LogEvent) -> str:
    """Format an event as ``twisted.logger.jsonFileLogObserver`` does, but without tokens."""
    return f"\x1e{redact_known_tokens(eventAsJSON(event))}\n"


def format_json(event: LogEvent) -> str | None:
    """Format a Twisted log event as one JSON line, or as one line per run event in its ``happened`` field."""
    if run_events := event.get("happened"):
        return "".join(format_event_line(run_event) + "\n" for run_event in run_events)
    text = eventAsText(event, includeTimestamp=False, includeSystem=False)
    if not text:
        return None
    level = event.get("log_level") or LogLevel.info
    at = event.get("log_time") or time.time()
    logger = event.get("log_namespace") or "-"
    return format_json_line(at, level.name, logger, text) + "\n"
