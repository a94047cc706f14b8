"""The file I/O thread, including a stalled disk."""

from __future__ import annotations

import threading
from collections.abc import Callable
from functools import partial
from unittest import mock

from twisted.internet.interfaces import IReactorCore, IReactorFromThreads
from twisted.internet.task import Clock
from twisted.logger import LogLevel
from zope.interface import implementer

from flodl_tw.util.io_thread import BURST_APPENDS, BURST_DELAY_SECS, MAX_MERGED_JOBS, STALL_SECS, ThreadedFileIoExecutor
from tests.support.in_memory import InMemoryTestCase

PATH = "/nfs/events"
WAIT = 30.0


@implementer(IReactorCore, IReactorFromThreads)
class Reactor(Clock):
    """A fake reactor that records startup calls and results from threads."""

    def __init__(self) -> None:
        super().__init__()
        self.when_running: list[Callable[[], object]] = []
        self.from_thread: list[object] = []

    def callWhenRunning(self, call: Callable[[], object]) -> None:  # noqa: N802
        self.when_running.append(call)

    def callFromThread(self, call: Callable[[object], object], result: object) -> None:  # noqa: N802
        self.from_thread.append(result)


class ThreadedExecutorTests(InMemoryTestCase):
    def setUp(self) -> None:
        super().setUp()
        self.reactor = Reactor()
        self.executor = ThreadedFileIoExecutor(self.reactor)
        self.done: list[int] = []
        self.unblocked = threading.Event()
        self.addCleanup(self.unblocked.set)

    def run_reactor(self) -> None:
        self.executor.start()
        (start,) = self.reactor.when_running
        start()

    def hang(self) -> None:
        """Block the I/O thread until ``unblocked`` is set."""
        started = threading.Event()
        self.executor.submit(PATH, lambda: (started.set(), self.unblocked.wait()))
        # The thread is woken on the next reactor iteration.
        self.reactor.advance(0)
        self.assertTrue(started.wait(WAIT))

    def test_jobs_run_in_order_and_inline_without_a_running_reactor(self) -> None:
        self.executor.submit(PATH, lambda: self.done.append(0))
        self.assertEqual(self.done, [0])
        self.run_reactor()
        self.hang()
        self.executor.submit(PATH, lambda: self.done.append(1))
        self.executor.submit(PATH, lambda: len(self.done), self.fail)
        self.assertEqual(self.done, [0])
        self.unblocked.set()
        self.executor.finish()
        self.assertEqual((self.done, self.reactor.from_thread), ([0, 1], [2]))
        self.executor.submit(PATH, lambda: self.done.append(3))
        self.assertEqual(self.done, [0, 1, 3])
        self.assertEqual(self.reactor.getDelayedCalls(), [])

    def test_finish_before_reactor_start_leaves_no_thread_or_timer(self) -> None:
        self.assertEqual(self.reactor.when_running, [])
        before = threading.active_count()
        self.executor.start()
        self.executor.finish()
        (start,) = self.reactor.when_running
        start()
        self.assertEqual((threading.active_count(), self.reactor.getDelayedCalls()), (before, []))

    def test_thread_is_created_after_daemonization(self) -> None:
        with mock.patch("threading.Thread", wraps=threading.Thread) as thread_class:
            executor = ThreadedFileIoExecutor(self.reactor)
            executor.start()
            thread_class.assert_not_called()
            (start,) = self.reactor.when_running
            start()
            thread_class.assert_called_once()
            executor.finish()

    def test_thread_is_woken_once_per_reactor_iteration(self) -> None:
        self.run_reactor()
        with mock.patch.object(self.executor, "_wakeups", wraps=self.executor._wakeups) as wakeups:
            for number in range(9):
                self.executor.submit(PATH, partial(self.done.append, number))
            self.reactor.advance(0)
            wakeups.put.assert_called_once_with(True)
        self.executor.finish()
        self.assertEqual(self.done, list(range(9)))

    def test_appends_are_merged_by_file_but_not_across_other_jobs(self) -> None:
        self.run_reactor()
        writes: list[object] = []
        for line in ("a1", "b1", "a2"):
            self.executor.append(line[0], writes.append, [line])
        self.executor.submit("a", partial(writes.append, "rotate"))
        self.executor.append("a", writes.append, ["a3", "a4"])
        self.executor.finish()
        self.executor.append("a", writes.append, ["a5"])
        self.assertEqual(writes, [["a1", "a2"], ["b1"], "rotate", ["a3", "a4"], ["a5"]])

    def append_lines(self, count: int) -> None:
        for _ in range(count):
            self.executor.append(PATH, lambda lines: self.done.append(len(lines)), ["line"])

    def test_merged_writes_and_queued_appends_are_bounded(self) -> None:
        self.run_reactor()
        with mock.patch("flodl_tw.util.io_thread.MAX_QUEUED_JOBS", MAX_MERGED_JOBS + 1):
            self.append_lines(MAX_MERGED_JOBS + 3)
        self.executor.finish()
        self.assertEqual(self.done, [MAX_MERGED_JOBS, 1])
        self.line(PATH, "lost: 2")

    def test_only_appends_in_a_burst_wait(self) -> None:
        self.run_reactor()

        def count_wakeups(secs: float) -> int:
            with mock.patch.object(self.executor, "_wakeups", wraps=self.executor._wakeups) as wakeups:
                self.reactor.advance(secs)
            return int(wakeups.put.call_count)

        for expected in [1] * BURST_APPENDS + [0, 0]:
            self.append_lines(1)
            self.assertEqual(count_wakeups(0), expected)
        self.assertEqual(count_wakeups(BURST_DELAY_SECS), 1)
        self.append_lines(1)
        self.executor.submit(PATH, lambda: None)
        self.assertEqual((count_wakeups(0), count_wakeups(2)), (1, 0))
        self.append_lines(1)
        self.assertEqual(count_wakeups(0), 1)
        self.executor.finish()
        self.assertEqual(sum(self.done), BURST_APPENDS + 4)

    def test_appends_in_an_abandoned_write_count_as_lost(self) -> None:
        self.run_reactor()
        started = threading.Event()
        for _ in range(3):
            self.executor.append(PATH, lambda lines: (started.set(), self.unblocked.wait()), ["line"])
        self.reactor.advance(0)
        self.assertTrue(started.wait(WAIT))
        with mock.patch("flodl_tw.util.io_thread.FINISH_SECS", 0.01):
            self.executor.finish()
        self.line(PATH, "lost: 3")

    def test_stall_is_logged_once_and_excess_writes_are_dropped(self) -> None:
        self.run_reactor()
        self.hang()
        with mock.patch("flodl_tw.util.io_thread.MAX_QUEUED_JOBS", 1):
            for _ in range(3):
                self.executor.submit(PATH, lambda: self.done.append(0))
            # A job with a callback is never dropped.
            self.executor.submit(PATH, lambda: len(self.done), self.fail)
        for _ in range(3):
            self.reactor.advance(STALL_SECS)
        self.line(PATH, "not responding", level=LogLevel.error)
        self.unblocked.set()
        self.executor.finish()
        self.assertEqual((len(self.done), self.reactor.from_thread), (1, [1]))

    def test_dropped_writes_are_logged_at_next_check_and_at_finish(self) -> None:
        self.run_reactor()
        self.hang()
        with mock.patch("flodl_tw.util.io_thread.MAX_QUEUED_JOBS", 1):
            for _ in range(3):
                self.executor.submit(PATH, lambda: self.done.append(0))
            last = threading.Event()
            self.executor.submit(PATH, last.set, self.fail)
            self.reactor.advance(0)
            self.unblocked.set()
            self.assertTrue(last.wait(WAIT))
            while self.executor._current_job is not None:
                # The thread is about to finish its last job.
                pass
            self.reactor.advance(STALL_SECS)
            self.line(PATH, "lost: 2", level=LogLevel.warn)
            self.clear_log()
            self.reactor.advance(STALL_SECS)
            self.assertEqual(self.lines(), [])
            self.unblocked.clear()
            self.hang()
            for _ in range(2):
                self.executor.submit(PATH, lambda: self.done.append(0))
            self.unblocked.set()
        self.executor.finish()
        self.line(PATH, "lost: 1")

    def test_submit_from_another_thread_needs_no_timer(self) -> None:
        self.run_reactor()
        done = threading.Event()
        other = threading.Thread(target=self.executor.submit, args=(PATH, done.set))
        other.start()
        other.join()
        self.assertTrue(done.wait(WAIT))
        # Only the stall check is scheduled.
        self.assertEqual(len(self.reactor.getDelayedCalls()), 1)
        self.executor.finish()

    def test_finish_times_out_on_a_stalled_disk(self) -> None:
        self.run_reactor()
        self.hang()
        with mock.patch("flodl_tw.util.io_thread.FINISH_SECS", 0.01):
            self.executor.finish()
        self.executor.submit(PATH, lambda: self.done.append(1))
        self.assertEqual(self.done, [])

    def test_finish_timeout_covers_the_whole_queue(self) -> None:
        self.run_reactor()
        for number in range(99):
            # The event is never set, so each job takes 10 ms.
            self.executor.submit(PATH, partial(self.unblocked.wait, 0.01))
            self.executor.submit(PATH, partial(self.done.append, number))
        self.reactor.advance(0)
        with mock.patch("flodl_tw.util.io_thread.FINISH_SECS", 0.05):
            self.executor.finish()
        self.assertLess(len(self.done), 99)
        self.line(PATH, "lost: ")
