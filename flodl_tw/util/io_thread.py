"""File I/O on a thread. A hung disk or file server would otherwise block the reactor and disconnect every host."""

from __future__ import annotations

import threading
from collections import deque
from collections.abc import Callable, Sequence
from functools import partial
from queue import SimpleQueue
from typing import Final, NamedTuple, TypeVar

from twisted.application.service import Service
from twisted.internet.interfaces import IDelayedCall, IReactorCore, IReactorFromThreads, IReactorTime
from twisted.logger import Logger

from flodl_tw.core.tokens import format_path
from flodl_tw.util.process_limit import describe_process_limit
from flodl_tw.util.timers import call_guarded, create_loop

STALL_SECS: Final = 10.0
"""A job that runs this long is reported as stalled. It is also the interval between checks."""
FINISH_SECS: Final = 1.0
"""Timeout for each job during shutdown."""
MAX_FINISH_WAITS: Final = 3
MAX_QUEUED_JOBS: Final = 1 << 14
MAX_MERGED_JOBS: Final = 256
BURST_APPENDS: Final = 32
BURST_DELAY_SECS: Final = 0.05
"""Maximum delay of an append if ``BURST_APPENDS`` others preceded it within a second."""
T = TypeVar("T")
_log = Logger()


class _Job(NamedTuple):
    path: object
    work: Callable[..., object]
    lines: Sequence[str] | None = None
    """The argument of ``work``, if the job is an append."""


class FileIoExecutor(Service):
    """Runs file I/O synchronously, for use at startup and in tests."""

    def start(self) -> None:
        """Switch to background I/O, if supported. The caller must call ``finish`` later."""

    def submit(self, path: object, work: Callable[[], T], callback: Callable[[T], object] | None = None) -> None:
        """Run ``work`` after all earlier jobs, and pass its result to ``callback`` in the reactor thread.

        ``work`` must not raise. ``path`` labels it in logs. A full queue drops jobs that have no callback.
        """
        result = work()
        if callback is not None:
            callback(result)

    def append(self, path: object, write: Callable[[Sequence[str]], object], lines: Sequence[str]) -> None:
        """Submit ``write(lines)``. The call may also receive the lines of later appends to ``path``.

        A file's lines stay in order, and never move past a job from ``submit``.
        """
        self.submit(path, partial(write, lines))

    def finish(self) -> None:
        """Wait for queued jobs while they make progress. Later jobs run synchronously."""

    def startService(self) -> None:
        super().startService()
        self.start()

    def stopService(self) -> None:
        super().stopService()
        self.finish()


def create_io_executor(reactor: object) -> FileIoExecutor:
    """Return a threaded executor, or a synchronous one for a test clock."""
    return ThreadedFileIoExecutor(reactor) if IReactorFromThreads.providedBy(reactor) else FileIoExecutor()


class ThreadedFileIoExecutor(FileIoExecutor):
    """Runs file I/O on a thread, which starts with the reactor because twistd may fork before then."""

    def __init__(self, reactor: object) -> None:
        self._reactor = IReactorCore(reactor)
        self._clock = IReactorTime(reactor)
        self._from_thread = IReactorFromThreads(reactor).callFromThread
        self._jobs: deque[_Job] = deque()
        self._wakeups: SimpleQueue[bool] = SimpleQueue()
        """True runs the queued jobs; False also stops the thread. Wakeups are costly, so they are batched."""
        self._wake_timer: IDelayedCall | None = None
        self._append_times: deque[float] = deque(maxlen=BURST_APPENDS)
        self._thread: threading.Thread | None = None
        self._is_running = False
        self._finished = False
        self._is_abandoned = False
        self._current_job: tuple[object, float] | None = None
        """The path and start time of the running job."""
        self._merged_jobs = 0
        """Appends that have left the queue and are being written."""
        self._stalled_path: str | None = None
        self._dropped = 0
        self._last_dropped_path: object = None
        self._reactor_thread = 0
        self._watchdog = create_loop(self._clock, self._check_stall)

    def start(self) -> None:
        self._reactor.callWhenRunning(self._start)

    def submit(self, path: object, work: Callable[[], T], callback: Callable[[T], object] | None = None) -> None:
        if self._is_abandoned or (callback is None and len(self._jobs) >= MAX_QUEUED_JOBS):
            self._dropped += 1
            self._last_dropped_path = path
        elif self._is_running:
            self._enqueue(_Job(path, work if callback is None else lambda: self._from_thread(callback, work())), 0)
        else:
            super().submit(path, work, callback)

    def append(self, path: object, write: Callable[[Sequence[str]], object], lines: Sequence[str]) -> None:
        if not self._is_running or len(self._jobs) >= MAX_QUEUED_JOBS:
            super().append(path, write, lines)
            return
        # After each system call, the thread takes the GIL from the reactor. In a burst, make fewer and larger writes.
        now = self._clock.seconds()
        times = self._append_times
        is_burst = len(times) == BURST_APPENDS and now - times[0] < 1
        times.append(now)
        self._enqueue(_Job(path, write, lines), BURST_DELAY_SECS if is_burst else 0)

    def finish(self) -> None:
        self._finished = True
        if self._thread is not None and self._is_running:
            self._is_running = False
            self._wakeups.put(False)
            for _ in range(MAX_FINISH_WAITS):
                before = self._current_job
                self._thread.join(FINISH_SECS)
                if not self._thread.is_alive() or (before is not None and self._current_job is before):
                    break
            self._is_abandoned = self._thread.is_alive()
            if self._is_abandoned:
                self._dropped += len(self._jobs) + self._merged_jobs
                self._last_dropped_path = (before or self._current_job or (self._last_dropped_path,))[0]
            self._report_dropped()
        if self._watchdog.running:
            self._watchdog.stop()
        if self._wake_timer is not None:
            self._wake_timer.cancel()
            self._wake_timer = None

    def _start(self) -> None:
        if self._finished:
            return
        self._reactor_thread = threading.get_ident()
        # Python treats a Thread created before a fork as finished, so it could not be joined.
        self._thread = threading.Thread(target=self._run, name="disk", daemon=True)
        try:
            self._thread.start()
        except RuntimeError:
            _log.warn("a slow disk will block the controller, because {why}", why=describe_process_limit())
            return
        self._is_running = True
        self._watchdog.start(STALL_SECS, now=False)

    def _enqueue(self, job: _Job, delay: float) -> None:
        self._jobs.append(job)
        if threading.get_ident() != self._reactor_thread:
            # Any thread may log, but only the reactor thread may set timers.
            self._wakeups.put(True)
        elif self._wake_timer is None:
            self._wake_timer = self._clock.callLater(delay, self._wake)
        elif not delay and self._wake_timer.getTime() > self._clock.seconds():
            self._wake_timer.reset(0)

    def _wake(self) -> None:
        self._wake_timer = None
        self._wakeups.put(True)

    def _run(self) -> None:
        more = True
        while more:
            more = self._wakeups.get()
            # Later jobs wait for their own wakeup. Taking each as it arrives would leave nothing to merge.
            remaining = len(self._jobs)
            while remaining:
                if self._jobs[0].lines is None:
                    job = self._jobs.popleft()
                    self._work(job.path, job.work)
                    remaining -= 1
                else:
                    remaining -= self._run_appends(min(remaining, MAX_MERGED_JOBS))

    def _run_appends(self, max_jobs: int) -> int:
        """Run the appends at the head of the queue with one write per file, and return their number."""
        files: dict[object, tuple[Callable[..., object], list[str]]] = {}
        count = 0
        while count < max_jobs and (lines := self._jobs[0].lines) is not None:
            job = self._jobs.popleft()
            _, merged = files.setdefault(job.path, (job.work, []))
            merged.extend(lines)
            count += 1
        self._merged_jobs = count
        for path, (write, merged) in files.items():
            self._work(path, partial(write, merged))
        self._merged_jobs = 0
        return count

    def _work(self, path: object, work: Callable[[], object]) -> None:
        self._current_job = path, self._clock.seconds()
        call_guarded(work)
        self._current_job = None

    def _check_stall(self) -> None:
        job = self._current_job
        if job is not None and self._clock.seconds() - job[1] >= STALL_SECS:
            if self._stalled_path is None:
                self._stalled_path = format_path(str(job[0]))
                _log.error(
                    "{path} is not responding: check the disk or file server; the run continues and writes are queued",
                    path=self._stalled_path,
                )
        elif self._stalled_path is not None:
            _log.warn("{path} is responding again; writes lost: {count}", path=self._stalled_path, count=self._dropped)
            self._stalled_path = None
            self._dropped = 0
        else:
            self._report_dropped()

    def _report_dropped(self) -> None:
        """Log the number of dropped writes. The queue can overflow even if no job takes ``STALL_SECS``."""
        dropped, self._dropped = self._dropped, 0
        if dropped:
            path = format_path(str(self._last_dropped_path))
            _log.warn("{path}: the disk was too slow; writes lost: {count}", path=path, count=dropped)
