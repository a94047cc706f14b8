"""An upload in an exit handler. ``tests/unit/agent/round/test_worker_group.py`` covers the other cases."""

from types import SimpleNamespace
from unittest.mock import Mock

from twisted.internet.task import Clock
from twisted.trial.unittest import SynchronousTestCase

from flodl_tw.agent.workers import exit_watcher


class UploadTests(SynchronousTestCase):
    def setUp(self):
        self.clock, self.moved, self.stuck = Clock(), 1 << 30, Mock()
        self.patch(exit_watcher, "count_written_bytes", lambda pids: 0)
        self.patch(exit_watcher, "count_moved_bytes", lambda pid: self.moved)
        self.patch(exit_watcher, "is_waiting_for_disk", lambda pid: False)
        self.patch(exit_watcher.BoundedCaller, "call", lambda caller, work: work())
        sessions = SimpleNamespace(processes=lambda: {7: [7]})
        child = SimpleNamespace(session=7, bytes_received=0)
        self.watcher = exit_watcher.ExitWatcher(self.clock, sessions, child, 7, 30, self.stuck)

    def wait(self, secs, rate):
        for _ in range(secs):
            self.moved += rate
            self.clock.advance(1)

    def test_rank_is_stuck_only_once_its_upload_has_ended(self):
        self.wait(100, 1 << 20)
        self.wait(40, 1000)
        self.stuck.assert_called_once_with(130)

    def test_upload_shows_before_the_first_poll(self):
        self.assertFalse(self.watcher.is_busy())
        self.moved += 1 << 20
        self.assertTrue(self.watcher.is_busy())
