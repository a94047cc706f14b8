"""Calls in one long-lived thread. The test plays the reactor."""

import threading
from queue import SimpleQueue
from unittest import mock

from twisted.trial.unittest import SynchronousTestCase

from flodl_tw.util.threads import DaemonWorker


class DaemonWorkerTests(SynchronousTestCase):
    def setUp(self):
        self.replies = SimpleQueue()
        reactor = mock.Mock(callFromThread=lambda *reply: self.replies.put(reply))
        self.worker = DaemonWorker(reactor, "test")
        self.addCleanup(self.worker.close)

    def call(self, work):
        result = self.worker.defer(work)
        fire, value = self.replies.get(timeout=60)
        self.assertNoResult(result)
        fire(value)
        return result

    def get_thread(self):
        return self.successResultOf(self.call(threading.current_thread))

    def test_calls_share_one_daemon_thread_even_after_an_exception(self):
        thread = self.get_thread()
        self.failureResultOf(self.call(lambda: 1 / 0), ZeroDivisionError)
        self.assertIs(self.get_thread(), thread)
        self.assertIsNot(thread, threading.current_thread())
        self.assertTrue(thread.daemon)

    def test_close_does_not_wait_for_a_stuck_call(self):
        thread = self.get_thread()
        released = threading.Event()
        self.worker.defer(lambda: released.wait(60))
        self.worker.close()
        self.assertTrue(thread.is_alive())

        released.set()
        thread.join(60)
        self.assertFalse(thread.is_alive())

    def test_next_call_starts_the_thread_after_the_process_limit(self):
        with mock.patch.object(threading.Thread, "start", side_effect=RuntimeError):
            self.failureResultOf(self.worker.defer(lambda: 1), OSError)
        self.assertEqual(self.successResultOf(self.call(lambda: 2)), 2)
