"""Early detection of a rank's uncaught exception."""

from unittest import TestCase, mock

from twisted.internet.task import Clock

from flodl_tw.agent.workers.tracebacks import TracebackWatcher


class TracebackWatcherTests(TestCase):
    def test_flush_reports_a_pending_exception_once(self):
        clock, raised = Clock(), mock.Mock()
        watcher = TracebackWatcher(clock, raised)
        watcher.flush()
        raised.assert_not_called()
        watcher.feed(b"[rank1]: Traceback (most recent call last):\n")
        watcher.flush()
        watcher.flush()
        self.assertEqual((raised.call_count, clock.getDelayedCalls()), (1, []))
