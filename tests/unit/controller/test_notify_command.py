"""The order, the time limits and the warnings of ``--notify``, with a stand-in for the shell."""

import errno

from twisted.internet.defer import Deferred
from twisted.internet.task import Clock
from twisted.trial.unittest import SynchronousTestCase

from flodl_tw.controller import notify_command
from flodl_tw.controller.notify_command import BACKLOG_SECS, MAX_BACKLOG, TIMEOUT_SECS, WRITE_SECS, NotifyCommand
from flodl_tw.core.status.notification import Notification, Occasion


class NotifyCommandTests(SynchronousTestCase):
    def setUp(self):
        self.clock = Clock()
        self.started = []
        self.warnings = []
        self.command = NotifyCommand(self.clock, "true", {}, None, self.warnings.append)
        self.patch(notify_command, "run_shell_command", self.run_shell)

    async def run_shell(self, clock, guardian, command, environ, timeout, stdin, awaits_children):
        self.started.append(stdin.decode().split()[-1])
        self.exit = Deferred()
        return await self.exit.addTimeout(timeout, clock, lambda result, secs: None)

    def send(self, *lines, job_id="j"):
        for line in lines:
            self.command.send(Notification(Occasion.RESTART, (line,), job_id))
        self.clock.advance(0)

    def finish(self, code=0):
        self.exit.callback(code)
        self.clock.advance(0)

    def close(self):
        return Deferred.fromCoroutine(self.command.close())

    def test_one_at_a_time_and_in_order(self):
        self.send(*"abc")
        closed = self.close()
        for expected in ("a", "ab", "abc"):
            self.assertEqual(self.started, list(expected))
            self.assertNoResult(closed)
            self.finish()
        self.successResultOf(closed)
        self.assertEqual((self.warnings, self.clock.getDelayedCalls()), ([], []))

    def test_one_warning_for_each_job(self):
        for job_id, code in (("j", 1), ("j", 0), ("j", 127), ("k", 127)):
            self.send("a", job_id=job_id)
            self.finish(code)
        self.assertEqual(len(self.warnings), 2)
        self.assertIn("code 1;", self.warnings[0])
        self.assertIn("PATH", self.warnings[1])

    def test_slow_command_does_not_hold_up_the_next(self):
        self.send(*"ab")
        self.clock.advance(TIMEOUT_SECS)
        self.assertEqual(self.started, ["a", "b"])
        self.assertIn("killed after 10 s", self.warnings[0])

    def test_backlog_gives_way_to_the_last_notification(self):
        self.send(*"abcde")
        closed = self.close()
        self.clock.advance(BACKLOG_SECS)
        self.assertEqual(self.started, ["a", "e"])
        self.assertNoResult(closed)
        self.clock.advance(TIMEOUT_SECS)
        self.successResultOf(closed)
        self.assertEqual(len(self.warnings), 1)

    def test_last_notification_alone_gets_the_whole_timeout(self):
        self.send("a")
        closed = self.close()
        self.clock.advance(TIMEOUT_SECS - 1)
        self.finish()
        self.successResultOf(closed)
        self.assertEqual(self.warnings, [])

    def test_backlog_is_bounded(self):
        self.send(*map(str, range(MAX_BACKLOG + 5)))
        self.finish()
        self.assertEqual((self.started, len(self.warnings)), (["0", "6"], 1))

    def test_abandon_ends_only_the_last_wait(self):
        self.send(*"abc")
        self.command.abandon()
        self.finish()
        closed = self.close()
        self.command.abandon()
        self.successResultOf(closed)
        self.command.abandon()
        self.assertEqual((self.started, self.clock.getDelayedCalls()), (["a", "b"], []))

    def test_hung_disk_delays_a_notification_only_briefly(self):
        self.command.when_written = Deferred
        self.send("a")
        self.assertEqual(self.started, [])
        self.clock.advance(WRITE_SECS)
        self.assertEqual(self.started, ["a"])

    def test_shell_that_cannot_start(self):
        self.send("a")
        self.exit.errback(OSError(errno.EMFILE, "Too many open files"))
        self.successResultOf(self.close())
        self.assertIn("cannot start", self.warnings[0])
