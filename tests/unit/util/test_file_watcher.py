"""``FileWatcher`` on a disk that hangs."""

from unittest import TestCase, mock

from twisted.internet.task import Clock

from flodl_tw.util.file_watcher import FileWatcher
from flodl_tw.util.io_thread import FileIoExecutor

INTERVAL_SECS = 5


class HungDisk(FileIoExecutor):
    def __init__(self):
        self.jobs = []

    def submit(self, path, work, callback=None):
        self.jobs.append((work, callback))

    def run_next(self):
        work, callback = self.jobs.pop(0)
        callback(work())


class FileWatcherTests(TestCase):
    def setUp(self):
        self.clock = Clock()
        self.disk = HungDisk()
        self.poll = mock.Mock(return_value="stamp")
        self.results = []
        FileWatcher(self.clock, self.disk, "token", INTERVAL_SECS, self.poll, self.results.append).startService()

    def count_queued_polls(self):
        self.clock.pump([INTERVAL_SECS] * 10)
        return len(self.disk.jobs)

    def test_one_poll_is_queued_at_a_time(self):
        self.assertEqual(self.count_queued_polls(), 1)
        self.disk.run_next()
        self.assertEqual(self.results, ["stamp"])
        self.assertEqual(self.count_queued_polls(), 1)

    def test_poll_that_raises_is_not_the_last(self):
        self.poll.side_effect = RuntimeError
        self.count_queued_polls()
        self.assertRaises(RuntimeError, self.disk.run_next)
        self.assertEqual(self.count_queued_polls(), 1)

    def test_each_watcher_has_its_own_poll(self):
        FileWatcher(self.clock, self.disk, "certificate", INTERVAL_SECS, self.poll).startService()
        self.assertEqual(self.count_queued_polls(), 2)
