"""DeadlineQueue, ConnectionCloser, call_guarded and the monotonic clock."""

from __future__ import annotations

from unittest import mock

from twisted.internet.task import Clock

from flodl_tw.util.timers import CaughtErrors, ConnectionCloser, DeadlineQueue, call_guarded, use_monotonic_clock
from tests.support.in_memory import InMemoryTestCase


class Recorder:
    """A transport that records calls and their times."""

    def __init__(self, clock: Clock) -> None:
        self.clock = clock
        self.calls: list[tuple[float, str]] = []

    def loseConnection(self) -> None:
        self.calls.append((self.clock.seconds(), "lose"))

    def abortConnection(self) -> None:
        self.calls.append((self.clock.seconds(), "abort"))


class DeadlineQueueTests(InMemoryTestCase):
    def setUp(self) -> None:
        super().setUp()
        self.clock = Clock()
        self.expired: list[tuple[float, str]] = []
        self.queue: DeadlineQueue[str] = DeadlineQueue(self.clock, 5, self.record)

    def record(self, item: str) -> None:
        self.expired.append((self.clock.seconds(), item))

    def test_each_item_expires_at_its_own_deadline(self) -> None:
        for item in "abc":
            self.queue.start(item)
            self.clock.advance(1)
        self.clock.pump([0.5] * 20)
        self.assertEqual(self.expired, [(5, "a"), (6, "b"), (7, "c")])
        self.assertEqual(len(self.queue), 0)
        self.assertEqual(self.clock.getDelayedCalls(), [])

    def test_many_items_have_one_timer(self) -> None:
        for number in range(1000):
            self.queue.start(str(number))
        self.assertEqual(len(self.queue), 1000)
        self.assertEqual(len(self.clock.getDelayedCalls()), 1)
        self.clock.advance(4.999)
        self.assertEqual(self.expired, [])
        self.clock.advance(0.001)
        self.assertEqual([item for _, item in self.expired], [str(number) for number in range(1000)])

    def test_items_restarted_on_expiry_share_one_timer(self) -> None:
        def restart(item: str) -> None:
            queue.start(item)

        queue: DeadlineQueue[str] = DeadlineQueue(self.clock, 5, restart)
        for item in "abc":
            queue.start(item)
            self.clock.advance(1)
        for _ in range(100):
            self.clock.advance(1)
            self.assertEqual(len(self.clock.getDelayedCalls()), 1)
        queue.clear()
        self.assertEqual(self.clock.getDelayedCalls(), [])

    def test_a_queue_may_be_cleared_as_an_item_expires(self) -> None:
        queue: DeadlineQueue[str] = DeadlineQueue(self.clock, 5, lambda item: queue.clear())
        queue.start("a")
        queue.start("b")
        before = CaughtErrors.count
        self.clock.advance(60)
        self.assertEqual((len(queue), self.clock.getDelayedCalls(), CaughtErrors.count), (0, [], before))

    def test_a_stopped_item_never_expires(self) -> None:
        self.queue.start("a")
        self.queue.stop("a")
        self.queue.stop("a")
        self.clock.advance(60)
        self.assertEqual(self.expired, [])
        self.assertEqual(self.clock.getDelayedCalls(), [])

    def test_pending_reads_run_before_expiry(self) -> None:
        self.queue.start("read in the same iteration")
        self.queue.start("silent")
        # A reactor runs its timers before it reads; this is the read that follows.
        self.clock.callLater(5, self.queue.stop, "read in the same iteration")
        self.clock.advance(5)
        self.assertEqual(self.expired, [(5, "silent")])

    def test_early_timer_is_rescheduled(self) -> None:
        self.queue.start("a")
        self.clock.advance(3)
        self.queue.start("b")
        self.queue.stop("a")
        # The timer that was set for "a" fires now, and "b" has 3 s left.
        self.clock.advance(2)
        self.assertEqual(self.expired, [])
        self.clock.advance(2.999)
        self.assertEqual(self.expired, [])
        self.clock.advance(0.001)
        self.assertEqual(self.expired, [(8, "b")])

    def test_restart_resets_only_that_items_deadline(self) -> None:
        self.queue.start("a")
        self.clock.advance(1)
        self.queue.start("b")
        self.clock.advance(3)
        self.queue.start("a")
        self.clock.pump([0.5] * 20)
        self.assertEqual(self.expired, [(6, "b"), (9, "a")])

    def test_an_exception_in_the_callback_is_logged_and_the_others_expire(self) -> None:
        def fail(item: str) -> None:
            self.record(item)
            if item == "a":
                raise RuntimeError("boom")

        queue: DeadlineQueue[str] = DeadlineQueue(self.clock, 5, fail)
        queue.start("a")
        queue.start("b")
        self.clock.advance(2)
        queue.start("c")
        self.clock.advance(3)
        self.assertEqual(self.expired, [(5, "a"), (5, "b")])
        self.assertEqual([str(failure.value) for failure in self.flushLoggedErrors(RuntimeError)], ["boom"])
        self.clock.advance(2)
        self.assertEqual(self.expired[2:], [(7, "c")])

    def test_a_callback_may_stop_and_start_items(self) -> None:
        def restart(item: str) -> None:
            self.record(item)
            queue.stop("b")
            if item == "a":
                queue.start("c")

        queue: DeadlineQueue[str] = DeadlineQueue(self.clock, 5, restart)
        queue.start("a")
        queue.start("b")
        self.clock.pump([1] * 11)
        self.assertEqual(self.expired, [(5, "a"), (10, "c")])
        self.assertEqual(self.clock.getDelayedCalls(), [])

    def test_a_cleared_queue_leaves_no_timer_and_works_again(self) -> None:
        self.queue.start("a")
        self.queue.clear()
        self.queue.clear()
        self.assertEqual(self.clock.getDelayedCalls(), [])
        self.queue.start("b")
        self.clock.advance(5)
        self.assertEqual(self.expired, [(5, "b")])

    def test_call_guarded_logs_and_counts_exceptions(self) -> None:
        before = CaughtErrors.count
        call_guarded(lambda: 1 // 0)
        self.assertEqual(len(self.flushLoggedErrors(ZeroDivisionError)), 1)
        call_guarded(self.record, "fine")
        self.assertEqual(CaughtErrors.count - before, 1)
        self.assertEqual(self.expired, [(0, "fine")])


class CloserTests(InMemoryTestCase):
    def setUp(self) -> None:
        super().setUp()
        self.clock = Clock()
        self.closer = ConnectionCloser(self.clock)

    def test_close_aborts_after_two_seconds(self) -> None:
        transport = Recorder(self.clock)
        self.closer.close(transport)
        self.assertEqual(transport.calls, [(0, "lose")])
        self.clock.advance(1.999)
        self.assertEqual(transport.calls, [(0, "lose")])
        self.clock.advance(0.001)
        self.assertEqual(transport.calls, [(0, "lose"), (2, "abort")])

    def test_closed_connection_is_not_aborted(self) -> None:
        transport = Recorder(self.clock)
        self.closer.close(transport)
        self.closer.closed(transport)
        self.clock.advance(60)
        self.assertEqual(transport.calls, [(0, "lose")])

    def test_second_close_does_not_extend_the_deadline(self) -> None:
        transport = Recorder(self.clock)
        self.closer.close(transport)
        self.clock.advance(1.5)
        self.closer.close(transport)
        self.clock.pump([0.5] * 10)
        self.assertEqual(transport.calls[-1], (2, "abort"))
        self.assertEqual([what for _, what in transport.calls].count("abort"), 1)

    def test_clearing_stops_the_timer(self) -> None:
        self.closer.close(Recorder(self.clock))
        self.closer.clear()
        self.assertEqual(self.clock.getDelayedCalls(), [])


class MonotonicClockTests(InMemoryTestCase):
    UNIX_TIME = 1_800_000_000

    def setUp(self):
        super().setUp()
        self.monotonic = self.enterContext(mock.patch("flodl_tw.util.timers.time")).monotonic
        self.monotonic.return_value = 500
        # Advancing this clock steps the wall clock, and runs the timers that are due.
        self.clock = Clock()
        self.clock.advance(self.UNIX_TIME)
        self.timer = self.clock.callLater(60, lambda: None)
        use_monotonic_clock(self.clock)

    def elapse(self, secs):
        self.monotonic.return_value += secs
        self.clock.advance(0)

    def test_pending_timer_fires_on_time(self):
        self.elapse(59)
        self.assertTrue(self.timer.active())
        self.elapse(1)
        self.assertEqual((self.timer.active(), self.clock.seconds()), (False, self.UNIX_TIME + 60))

    def test_step_of_the_wall_clock_fires_no_timer(self):
        self.clock.advance(3600)
        self.assertEqual((self.timer.active(), self.clock.seconds()), (True, self.UNIX_TIME))

    def test_second_call_after_a_step_does_not_move_the_clock(self):
        self.elapse(10)
        self.clock.advance(3600)
        use_monotonic_clock(self.clock)
        self.assertEqual(self.clock.seconds(), self.UNIX_TIME + 10)
