"""Reading the step file, on a fake clock and with threads that the test finishes."""

import os
import tempfile
import threading
import unittest
from pathlib import Path
from unittest.mock import Mock, patch

from twisted.internet.defer import Deferred
from twisted.internet.task import Clock

from flodl_tw.agent.round import step_reporter
from flodl_tw.agent.round.step_reporter import Reading, StepReporter, read_step_file


class StepReporterTests(unittest.TestCase):
    def setUp(self):
        directory = tempfile.TemporaryDirectory()
        self.addCleanup(directory.cleanup)
        self.path = Path(directory.name, "step.json")
        self.reads = []
        self.sent = []
        self.warnings = []
        self.clock = Clock()
        self.link = Mock(send_extension=self.sent.append, contact=Mock(is_cut_off=False))
        patcher = patch.multiple(step_reporter, defer_to_daemon_thread=self.begin_read, LAST_READ_SECS=60)
        patcher.start()
        self.addCleanup(patcher.stop)
        self.start()

    def start(self):
        self.reporter = StepReporter(self.clock, self.link, Mock(), 0, self.warnings.append)
        self.reporter.start(str(self.path))

    def begin_read(self, reactor, name, work):
        done = Deferred()
        result = work()
        self.reads.append(lambda: done.callback(result))
        return done

    def write(self, step):
        self.path.write_text(f'{{"step": {step}}}')

    def poll(self, *steps, secs=1):
        for step in steps or [None] * secs:
            if step is not None:
                self.write(step)
            self.clock.advance(1)
            self.reads.pop()()

    def list_sent(self):
        return [(report.step, report.is_final) for report in self.sent]

    def test_only_changes_are_sent(self):
        self.poll(secs=9)
        self.poll(1, 1, 2, 2)
        self.write(3)
        self.reporter.flush(has_exited=True)
        self.assertEqual((self.list_sent(), self.warnings), ([(1, False), (2, False), (3, True)], []))

    def test_state_is_sent_after_an_outage_and_on_a_new_connection(self):
        self.link.contact.is_cut_off = True
        self.poll(1, 2)
        self.link.contact.is_cut_off = False
        self.poll(secs=2)
        self.link.talk = object()
        self.poll(secs=2)
        self.assertEqual(self.list_sent(), [(2, False)] * 2)

    def test_step_that_goes_back_begins_another_training(self):
        self.poll(5, 1, 9)
        self.assertEqual([report.is_later_training for report in self.sent], [False, True, True])

    def test_only_content_that_stays_invalid_gets_a_warning(self):
        self.poll(*[1, "", ""] * 5)
        self.assertEqual(self.warnings, [])
        self.poll(*[2.5] * 20)
        self.assertEqual((len(self.warnings), self.list_sent()), (1, [(1, False)]))

    def test_kill_during_a_write_leaves_a_lower_bound(self):
        self.poll(1)
        for text in ("", '{"st'):
            self.path.write_text(text)
            self.reporter.flush(has_exited=True)
        self.assertEqual((self.list_sent(), self.warnings), ([(1, False)], []))

    def test_other_kinds_of_file_are_not_opened(self):
        for index, create in enumerate((os.mkfifo, os.mkdir, lambda path: os.symlink(__file__, path))):
            path = f"{self.path}{index}"
            create(path)
            with patch.object(os, "open", side_effect=AssertionError):
                self.assertEqual(read_step_file(path).problem, "it is not a regular file")

    def test_torn_read_is_ignored(self):
        self.write(200)
        with patch.object(os, "pread", side_effect=[b'{"step": 299}', b'{"step": 200}']):
            self.assertEqual(read_step_file(str(self.path)), Reading())

    def test_stuck_read_is_neither_repeated_nor_awaited(self):
        self.write(1)
        self.clock.pump([1] * 10)
        self.reporter.flush(has_exited=True)
        self.reporter.stop()
        (finish,) = self.reads
        finish()
        self.assertEqual((self.sent, self.clock.getDelayedCalls()), ([], []))

    def test_stuck_last_read_is_abandoned(self):
        released = threading.Event()
        self.addCleanup(released.set)
        with patch.multiple(step_reporter, LAST_READ_SECS=0.01, read_step_file=lambda path: released.wait()):
            self.start()
            self.reporter.flush(has_exited=True)
        self.assertEqual(self.sent, [])

    def test_late_read_does_not_undo_the_last_one(self):
        self.write(1)
        self.clock.advance(1)
        self.write(2)
        self.reporter.flush(has_exited=True)
        self.reads.pop()()
        self.assertEqual(self.list_sent(), [(2, True)])
