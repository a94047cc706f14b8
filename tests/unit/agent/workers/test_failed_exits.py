"""What the agent reports about an interpreter that has failed, but cannot exit."""

from signal import SIGABRT, SIGKILL, SIGSTOP, SIGTRAP
from unittest.mock import Mock

from twisted.internet.task import Clock
from twisted.trial.unittest import SynchronousTestCase

from flodl_tw.agent.workers import failed_exits, monitor
from flodl_tw.agent.workers.probe_link import ProbeLink
from flodl_tw.core.wire.progress import ACTIVE, FINISHED

OWN_PID = 7
HELPER_PID = 8
GRACE_SECS = 45
LIMIT_SECS = 75
COUNTERS = b"counters\t\t0/0\t1"


class FailedExitTests(SynchronousTestCase):
    def setUp(self):
        self.stats = {}
        self.patch(failed_exits, "read_proc_stat", self.read_stat)
        self.patch(failed_exits, "read_proc_status", lambda pid: self.status)
        self.patch(monitor, "read_process", lambda pid: ("S", 0, 0))

        self.clock = Clock()
        self.lines = []
        self.replies = {}
        self.child = Mock(session=OWN_PID)
        self.monitor = monitor.RankMonitor(self.clock, Mock(grace=GRACE_SECS), {})
        self.monitor.failed_exits.warn = self.lines.append
        self.monitor.add(0, self.child)

    def read_stat(self, pid):
        if pid not in self.stats:
            raise FileNotFoundError
        return self.stats[pid]

    def show(self, pid=OWN_PID, state=b"Z", threads=2, status=1 << 8, tracer=0, dumping=0):
        self.stats[pid] = [state, *[b"0"] * 16, b"%d" % threads, *[b"0"] * 31, b"%d" % status]
        self.status = b"Name:\tpython\nTracerPid:\t%d\nCoreDumping:\t%d\n" % (tracer, dumping)

    def connect(self, pid=OWN_PID, reply=COUNTERS, kind=b"rank"):
        probe = ProbeLink(self.monitor._register)
        probe.pid = pid
        probe.transport = Mock()
        probe.lineReceived(kind + b"\t0")
        probe.lineReceived(reply)
        return probe

    def crash(self, pid=OWN_PID, **shown):
        self.connect(pid).connectionLost()
        self.show(pid, **shown)

    def wait(self, secs=2 * LIMIT_SECS):
        """Return the rank's stage in the last sample, and whether it is unresponsive."""
        for _ in range(secs):
            self.clock.advance(1)
            self.monitor.poll()
            for probe, reply in self.replies.items():
                probe.lineReceived(reply)
            ((_, sample),) = self.monitor.sample()
        return sample.probe, sample.silent_secs > 1

    def assert_is_ignored(self, secs=2 * LIMIT_SECS):
        self.assertEqual((self.wait(secs), self.lines), ((FINISHED, False), []))

    def assert_is_named(self, secs=2 * LIMIT_SECS):
        self.wait(secs)
        self.assertEqual(len(self.lines), 1)
        self.assertIn("rank 0 (PID 7) failed 1 min 15 s ago", self.lines[0])

    def test_rank_is_named_once_at_the_limit(self):
        self.crash()
        self.assert_is_ignored(LIMIT_SECS)
        self.assert_is_named(1)
        self.assert_is_named()

    def test_advice_says_that_a_restart_can_fail_the_job(self):
        self.crash()
        self.wait()
        self.assertRegex(self.lines[0], "flodl-tw restart removes this host .* can fail the job")

    def test_rank_still_counts_as_finished_so_that_no_peer_is_blamed_for_a_hang(self):
        self.crash()
        self.assertEqual(self.wait(), (FINISHED, False))

    def test_killed_rank_with_a_silent_probe_is_named(self):
        self.connect()
        self.show(state=b"D", threads=1, status=SIGKILL)
        self.assert_is_named()

    def test_rank_whose_probe_replies_has_not_failed(self):
        self.replies[self.connect()] = COUNTERS
        self.show()
        self.assertEqual((self.wait(), self.lines), ((ACTIVE, False), []))

    def test_success_stop_tracer_and_finished_exit_are_ignored(self):
        for shown in (
            {"status": 0},
            {"state": b"T", "status": SIGSTOP},
            {"state": b"D", "status": SIGSTOP},
            {"state": b"t", "status": SIGTRAP},
            {"tracer": 90},
            {"threads": 1},
        ):
            self.crash(**shown)
            self.assert_is_ignored()

    def test_limit_counts_from_the_end_of_a_core_dump(self):
        self.crash(status=SIGABRT)
        self.wait(1)
        self.show(status=SIGABRT, dumping=1)
        self.assert_is_ignored()
        self.show(status=SIGABRT)
        self.assert_is_ignored(LIMIT_SECS)
        self.assert_is_named(1)

    def test_missing_or_unreadable_status_is_ignored(self):
        self.crash()
        self.stats[OWN_PID].pop()
        self.assert_is_ignored()
        self.patch(failed_exits, "read_proc_stat", Mock(side_effect=PermissionError))
        self.assert_is_ignored()

    def test_wrappers_process_is_named_without_advice_to_end_the_job(self):
        self.crash(HELPER_PID)
        self.assertEqual(self.wait(), (FINISHED, False))
        self.assertEqual(len(self.lines), 1)
        self.assertIn("process 8 of rank 0 failed", self.lines[0])
        self.assertNotIn("abort", self.lines[0])

    def test_reused_pid_and_loader_worker_are_ignored(self):
        self.connect(HELPER_PID).connectionLost()
        self.wait(1)
        self.show(HELPER_PID)
        self.connect(9, kind=b"worker").connectionLost()
        self.show(9)
        self.assert_is_ignored()

    def test_helper_in_the_background_does_not_hide_the_ranks_failure(self):
        self.crash()
        self.replies[self.connect(HELPER_PID, b"idle")] = b"idle"
        self.assert_is_named()
