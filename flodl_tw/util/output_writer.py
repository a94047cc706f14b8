"""Writes output from threads, so that a slow reader never blocks the reactor."""

from __future__ import annotations

import errno
import math
import os
import stat
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from queue import SimpleQueue
from typing import Final

STDOUT: Final = 1
STDERR: Final = 2
CHUNK_BYTES: Final = 4096
"""Maximum size of one write. Pipe writes up to this size are atomic (PIPE_BUF)."""
RETRY_SECS: Final = 0.01
MEMORY_DEVICE_MAJOR: Final = 1
"""The major number of /dev/null and /dev/full."""
MAX_FILE_WAIT_SECS: Final = 2.0
"""Time limit for blocking on a file's queued data, because its mount may hang."""


@dataclass(frozen=True, slots=True)
class _Disk:
    """The destination of all files on one device. Unlike a pipe or a terminal, it has no reader."""

    device: int


class OutputWriter:
    """Writes to descriptors with one thread per pipe, terminal or storage device, so that none can block another.

    ``write`` calls ``pause`` when more than ``high`` bytes are queued, but still accepts data. ``resume`` runs in the
    reactor thread when the queue drains to ``low``. Writes to a descriptor stay in order and never interleave.

    After a write error, ``on_error`` runs in the reactor thread, ``broken`` holds the error, and further data for that
    descriptor is dropped until ``retry``. ``on_recovery`` follows the next successful write.
    Keep descriptors open until ``close`` returns.
    """

    def __init__(
        self,
        pause: Callable[[], None],
        resume: Callable[[], None],
        from_thread: Callable[..., object],
        high: int = 1 << 20,
        low: int = 1 << 18,
        on_error: Callable[[int, OSError], None] = lambda fd, error: None,
        on_recovery: Callable[[int], None] | None = None,
    ) -> None:
        self.broken: dict[int, OSError] = {}
        self.written = 0
        self.stdout_error: str | None = None
        """Why stdout lacks some output, if its storage has ever failed. A reader that has left does not count."""
        self._has_new_loss = False
        self._stdout_files: set[int] = set()
        self._pause = pause
        self._resume = resume
        self.from_thread = from_thread
        self._on_error = on_error
        self._on_recovery = on_recovery
        self._failing: set[int] = set()
        self._high = high
        self._low = low
        self._changed = threading.Condition()
        """Guards the attributes below."""
        self._destinations: dict[int, object] = {}
        self._queues: dict[object, SimpleQueue[Callable[[], None]]] = {}
        self._queued = 0
        # Only the reactor thread changes _paused, so a stale resume cannot undo a newer pause.
        self._paused = False
        self._is_resume_pending = False
        self._closing = False
        self._is_stopped = False

    def retry(self, fd: int) -> None:
        """Accept data again for a descriptor that failed."""
        with self._changed:
            self.broken.pop(fd, None)

    def retry_failed(self) -> None:
        """Clear write errors, except on stdout and stderr, because disk space may have been freed."""
        with self._changed:
            self.broken = {fd: error for fd, error in self.broken.items() if fd in (STDOUT, STDERR)}

    @property
    def paused(self) -> bool:
        return self._paused

    @property
    def is_waiting_for_reader(self) -> bool:
        """Whether the writer is paused behind a pipe or a terminal, rather than only behind a disk."""
        with self._changed:
            return self._paused and any(
                isinstance(destination, tuple) and not queue.empty() for destination, queue in self._queues.items()
            )

    def write(self, fd: int, data: bytes) -> None:
        """Queue complete lines without blocking or raising. Data written after ``close`` is dropped."""
        with self._changed:
            if not data or self._closing:
                return
            if fd in self.broken:
                self._has_new_loss |= self._is_stdout_file(fd)
                return
            self._queued += len(data)
            self._enqueue(fd, partial(self._write_all, fd, data))
            pause = self._queued > self._high and not self._paused
            self._paused |= pause
        if pause:
            self._pause()

    def close_descriptor(self, fd: int) -> None:
        """Close the descriptor once its queued data is written."""
        self.submit(fd, partial(self._close, fd))

    def submit(self, fd: int, job: Callable[[], None]) -> None:
        """Run ``job``, which must not raise, on the descriptor's thread after its queued data is written."""
        with self._changed:
            if not self._closing:
                self._enqueue(fd, job)

    def flush(self, fd: int, max_seconds: float | None = None) -> None:
        """Block until the descriptor's queued data is written or fails. By default, there is no time limit."""
        if self._queued and not self._closing:
            done = threading.Event()
            self.submit(fd, done.set)
            done.wait(max_seconds)

    def flush_stdout_file(self) -> None:
        """If stdout is a file, wait briefly for its queued data, so that ``stdout_error`` covers that too."""
        deadline = time.monotonic() + MAX_FILE_WAIT_SECS
        for fd in filter(self._is_stdout_file, (STDOUT, *self._stdout_files)):
            self.flush(fd, max(0.0, deadline - time.monotonic()))

    def count_as_stdout(self, fd: int) -> None:
        """Make ``stdout_error`` cover a file that has the only copy of a rank's stdout, until it is closed."""
        with self._changed:
            self._stdout_files.add(fd)

    def take_stdout_error(self) -> str | None:
        """Return ``stdout_error`` if output has been lost since the last call."""
        with self._changed:
            has_new_loss, self._has_new_loss = self._has_new_loss, False
            return self.stdout_error if has_new_loss else None

    def close(self, seconds: float, max_seconds: float = math.inf) -> int:
        """Block until drained, stalled for ``seconds``, or ``max_seconds`` has elapsed. Return the bytes discarded."""
        end = time.monotonic() + max_seconds
        before = -1
        with self._changed:
            self._closing = True
            while self._queued and before != self.written and (left := end - time.monotonic()) > 0:
                before = self.written
                self._changed.wait_for(lambda: not self._queued, min(seconds, left))
            self._is_stopped = True
            for queue in self._queues.values():
                queue.put(lambda: None)
            return self._queued

    def _enqueue(self, fd: int, job: Callable[[], None]) -> None:
        """Queue a job for the descriptor. Threads start lazily because they do not survive a fork."""
        if fd not in self._destinations:
            self._destinations[fd] = _identify_destination(fd)
        destination = self._destinations[fd]
        if destination not in self._queues:
            queue: SimpleQueue[Callable[[], None]] = SimpleQueue()
            try:
                threading.Thread(target=self._run, args=(queue,), name="output", daemon=True).start()
            except RuntimeError:
                # At the process limit, risk blocking rather than lose the message that explains it.
                job()
                return
            self._queues[destination] = queue
        self._queues[destination].put(job)

    def _run(self, queue: SimpleQueue[Callable[[], None]]) -> None:
        while not self._is_stopped:
            queue.get()()

    def _close(self, fd: int) -> None:
        with self._changed:
            # The descriptor number may be reused.
            self._destinations.pop(fd, None)
            self.broken.pop(fd, None)
            self._failing.discard(fd)
            self._stdout_files.discard(fd)
            try:
                os.close(fd)
            except OSError as error:
                # NFS reports deferred write errors on close.
                self.from_thread(self._on_error, fd, error)

    def _write_all(self, fd: int, data: bytes) -> None:
        """Write in chunks that end at line boundaries, unless a line exceeds the chunk size."""
        start = 0
        while start < len(data) and fd not in self.broken and not self._is_stopped:
            end = data.rfind(b"\n", start, start + CHUNK_BYTES) + 1 or start + CHUNK_BYTES
            try:
                count = os.write(fd, data[start:end])
            except BlockingIOError:
                time.sleep(RETRY_SECS)
            except OSError as error:
                with self._changed:
                    self.broken[fd] = error
                    self._failing.add(fd)
                    if self._is_stdout_file(fd) and error.errno != errno.EBADF:
                        self.stdout_error = error.strerror
                        self._has_new_loss = True
                self.from_thread(self._on_error, fd, error)
            else:
                start += count
                if fd in self._failing and self._on_recovery is not None:
                    self._failing.discard(fd)
                    self.from_thread(self._on_recovery, fd)
                self._record_progress(count, written=count)
        if start < len(data):
            self._record_progress(len(data) - start)

    def _is_stdout_file(self, fd: int) -> bool:
        is_stdout = fd == STDOUT or fd in self._stdout_files
        return is_stdout and isinstance(self._destinations.get(fd), _Disk)

    def _record_progress(self, count: int, written: int = 0) -> None:
        with self._changed:
            if self._is_stopped:
                return
            self.written += written
            self._queued -= count
            should_resume = self._paused and not self._is_resume_pending and self._queued <= self._low
            self._is_resume_pending |= should_resume
            if not self._queued:
                self._changed.notify_all()
        if should_resume:
            self.from_thread(self._resume_if_low)

    def _resume_if_low(self) -> None:
        with self._changed:
            self._is_resume_pending = False
            if not self._paused or self._closing or self._queued > self._low:
                # The next drain schedules another resume.
                return
            self._paused = False
        self._resume()


def _identify_destination(fd: int) -> object:
    """Identify the disk, pipe or terminal behind ``fd``. Call once, after opening: fstat can block on a hung mount."""
    try:
        status = os.fstat(fd)
    except OSError:
        # The write will report the error.
        return fd
    is_memory_device = stat.S_ISCHR(status.st_mode) and os.major(status.st_rdev) == MEMORY_DEVICE_MAJOR
    return _Disk(status.st_dev) if stat.S_ISREG(status.st_mode) or is_memory_device else (status.st_dev, status.st_ino)
