"""The occasions on which a controller notifies."""

from unittest.mock import Mock

from flodl_tw.core.run.settings import AfterRun
from flodl_tw.testing import ClockedController
from tests.support.in_memory import InMemoryTestCase
from tests.support.restarts import Cluster
from tests.unit.core.run.reporting import ReportingWorld


class NotificationTestCase(InMemoryTestCase):
    def listen(self, controller):
        self.sent = []
        controller.on_notification = self.sent.append

    def assert_occasions(self, *expected):
        self.assertEqual([each.occasion.value for each in self.sent], list(expected))


class StallTests(NotificationTestCase):
    def start(self, *limits, **options):
        world = ReportingWorld(*limits, **options).train()
        self.listen(world.harness.controller)
        return world

    def test_each_stall_once(self):
        world = self.start().report(4, 3, 4, secs=200)
        self.assert_occasions("stall")
        self.assertIn("rank 1 on h1 has stalled", self.sent[0].lines[0])
        world.report(5, 4, 5, secs=70)
        self.assert_occasions("stall", "stall")

    def test_pause_is_a_stall_only_once_the_work_has_ceased(self):
        world = self.start().report(4, 3, 4, secs=90, writing=[1])
        self.assert_occasions()
        world.report(4, 3, 4, secs=300)
        self.assert_occasions("stall")
        self.assertIn("has stalled", self.sent[0].lines[0])

    def test_successor_does_not_repeat_a_stall_but_notifies_of_the_next(self):
        first = self.start()
        sessions = first.harness.controller.sessions = Mock()
        stored = first.report(4, 3, 4, secs=70).run.state.notified_stall
        sessions.request_save.assert_called_once()
        for counts, expected in (((4, 3, 4), ()), ((9, 8, 9), ("stall",))):
            world = self.start()
            world.run.state.notified_stall = stored
            world.report(*counts, secs=70)
            self.assertIsNotNone(world.run.hangs.stall)
            self.assert_occasions(*expected)

    def test_restart_after_a_healthy_pause_has_the_ranks_lines(self):
        self.start(100, 100, restarts=1).report(4, 3, 4, secs=110, writing=[1])
        self.assert_occasions("restart")
        self.assertIn("a.py:7", "\n".join(self.sent[0].lines))


class RunTests(NotificationTestCase):
    def start(self, **options):
        cluster = Cluster("ab", **options)
        self.listen(cluster.harness.controller)
        return cluster

    def test_each_restart_and_the_end(self):
        cluster = self.start().play("throw:a crash:a wait:1")
        cluster.run.restart("new code", "here")
        cluster.play("wait:1 wait:1 finish:a finish:b drop:a drop:b")
        self.assert_occasions("restart", "restart", "end")
        for notification, text in zip(self.sent, ("bad batch", "new code", "job succeeded"), strict=True):
            self.assertIn(text, "\n".join(notification.lines))
            self.assertEqual(notification.heading, f"run ID: {cluster.run.run_id}")

    def test_healthy_run_has_its_result_although_the_console_has_no_summary(self):
        self.start().play("finish:a finish:b drop:a drop:b")
        self.assert_occasions("end")
        self.assertRegex(self.sent[0].lines[0], "^job succeeded after")

    def test_last_failure_is_no_restart(self):
        cluster = self.start(restarts=0).play("throw:a crash:a wait:1 wait:1 drop:a drop:b wait:1")
        cluster.harness.controller.stop()
        self.assert_occasions("end")
        self.assertIn("bad batch", "\n".join(self.sent[0].lines))

    def test_empty_window_is_an_end_only_if_no_other_follows(self):
        for after_run, expected in ((AfterRun.REARM, ()), (AfterRun.HOLD, ("end",))):
            harness = ClockedController(after_run=after_run)
            self.listen(harness.controller)
            harness.clock.pump([600] * 10)
            harness.controller.stop()
            self.assert_occasions(*expected)
