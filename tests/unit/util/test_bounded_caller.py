"""Tests for calls that block the reactor for a limited time."""

import threading
import unittest
from unittest import mock

from flodl_tw.util import threads
from flodl_tw.util.threads import BoundedCaller


class RealThreadTests(unittest.TestCase):
    def test_result_comes_from_another_thread(self):
        self.assertNotEqual(BoundedCaller("test", 60).call(threading.get_ident), threading.get_ident())

    def test_exception_is_raised(self):
        with self.assertRaises(ZeroDivisionError):
            BoundedCaller("test", 60).call(lambda: 1 / 0)

    def test_call_is_direct_at_the_process_limit(self):
        with mock.patch.object(threading.Thread, "start", side_effect=RuntimeError):
            self.assertEqual(BoundedCaller("test", 60).call(threading.get_ident), threading.get_ident())


class SlowDiskTests(unittest.TestCase):
    def setUp(self):
        self.now = 0.0
        self.latency = 0.0
        self.thread_count = 0
        self.enterContext(mock.patch.object(threads, "time", mock.Mock(monotonic=lambda: self.now)))
        self.enterContext(mock.patch.object(threads, "threading", mock.Mock(Thread=self.create_thread)))
        self.caller = BoundedCaller("test", 2)

    def create_thread(self, target, **options):
        self.thread_count += 1
        ends_at = self.now + self.latency

        def join(secs):
            self.now = max(self.now, min(ends_at, self.now + secs))

        return mock.Mock(start=target, join=join, is_alive=lambda: self.now < ends_at)

    def count_answers(self, calls):
        answers = 0
        for _ in range(calls):
            try:
                answers += self.caller.call(lambda: 1)
            except TimeoutError:
                continue
        return answers

    def test_hang_costs_one_wait_and_one_thread(self):
        self.latency = 3600
        for _ in range(100):
            self.assertEqual(self.count_answers(2), 0)
            self.now += 10
        self.assertEqual((self.now, self.thread_count), (1002, 1))
        self.now = 3600
        self.latency = 1
        self.assertEqual(self.count_answers(1), 1)

    def test_consecutive_calls_share_the_limit(self):
        self.latency = 0.75
        self.assertEqual((self.count_answers(100), self.now), (2, 2))
        self.now += 1
        self.assertEqual(self.count_answers(100), 1)
