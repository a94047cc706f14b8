"""What the agent reports about an interpreter that has failed, but cannot exit."""

from signal import SIGABRT, SIGKILL, SIGSTOP, SIGTRAP
from unittest.mock import Mock

from twisted.internet.defer import succeed
from twisted.internet.task import Clock

from flodl_tw.agent.workers import failed_exits, monitor
from flodl_tw.agent.workers.probe_link import ProbeLink
from flodl_tw.agent.workers.process_usage import Usage
from flodl_tw.core.wire.progress import ACTIVE, FINISHED, UNKNOWN, WAITING
from flodl_tw.core.wire.rank_errors import RankError
from tests.support.in_memory import InMemoryTestCase
from tests.unit.core.run.reporting import ReportingWorld

OWN_PID = 7
HELPER_PID = 8
GRACE_SECS = 45
LIMIT_SECS = 75
COUNTERS = b"counters\t\t0/0\t1"


class FailedExitTestCase(InMemoryTestCase):
    def setUp(self):
        super().setUp()
        self.stats = {}
        self.patch(failed_exits, "read_proc_stat", self.read_stat)
        self.patch(failed_exits, "read_proc_status", lambda pid: self.status)
        self.patch(monitor, "read_process", lambda pid: ("S", 0, 0))
        self.start_round()

    def start_round(self, world_size=2):
        self.clock = Clock()
        self.lines = []
        self.replies = {}
        self.child = Mock(session=OWN_PID)
        self.monitor = monitor.RankMonitor(self.clock, Mock(grace=GRACE_SECS), {}, world_size)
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

    def crash(self, pid=OWN_PID, reply=COUNTERS, **shown):
        self.connect(pid, reply).connectionLost()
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


class FailedExitTests(FailedExitTestCase):
    def assert_is_ignored(self, secs=2 * LIMIT_SECS):
        self.assertEqual((self.wait(secs), self.lines), ((FINISHED, False), []))

    def test_rank_is_unresponsive_from_the_limit_until_it_has_exited(self):
        self.crash()
        self.assert_is_ignored(LIMIT_SECS)
        self.assertEqual(self.wait(1), (ACTIVE, True))
        self.assertEqual(self.wait(), (ACTIVE, True))
        self.assertEqual(len(self.lines), 1)
        self.assertIn("rank 0 (PID 7) failed 1 min 15 s ago", self.lines[0])

        self.child.running = False
        self.assertEqual(self.wait(1), (FINISHED, False))

    def test_killed_rank_with_a_silent_probe_is_no_longer_finished(self):
        self.connect().lineReceived(b"idle")
        self.show(state=b"D", threads=1, status=SIGKILL)
        self.assertEqual(self.wait(LIMIT_SECS), (FINISHED, True))
        self.assertEqual(self.wait(2), (ACTIVE, True))

    def test_rank_that_was_aborted_while_it_waited_for_its_gpu_still_counts_as_waiting(self):
        self.connect(reply=b"counters\tdevice\t0/0\t1")
        self.show(status=SIGABRT)
        self.assertEqual((self.wait(), len(self.lines)), ((WAITING, True), 1))

    def test_stuck_rank_is_not_working(self):
        self.patch(monitor, "defer_to_daemon_thread", lambda *_: succeed({OWN_PID: Usage(is_waiting_for_storage=True)}))
        self.patch(monitor, "read_written_bytes", lambda pid: None)
        self.connect()
        self.show(state=b"D", status=SIGKILL)
        self.wait(1)
        self.monitor.take_work(is_paused=True)
        for secs, is_working in ((10, True), (LIMIT_SECS, False)):
            self.wait(secs)
            self.assertEqual(self.monitor.take_work(is_paused=True), is_working)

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
        self.assertEqual(self.wait(1), (ACTIVE, True))

    def test_missing_or_unreadable_status_is_ignored(self):
        self.crash()
        self.stats[OWN_PID].pop()
        self.assert_is_ignored()
        self.patch(failed_exits, "read_proc_stat", Mock(side_effect=PermissionError))
        self.assert_is_ignored()

    def test_wrappers_process_is_only_named(self):
        self.crash(HELPER_PID)
        self.assertEqual(self.wait(), (FINISHED, False))
        self.assertEqual(len(self.lines), 1)
        self.assertIn("process 8 of rank 0 failed", self.lines[0])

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
        self.assertEqual(self.wait(), (ACTIVE, True))

    def test_rank_without_a_group_does_not_put_healthy_peers_under_the_timeout(self):
        for world_size, stage in ((2, UNKNOWN), (1, ACTIVE)):
            self.start_round(world_size)
            self.crash(reply=b"idle")
            self.assertEqual(self.wait(), (stage, True))


class BlameTests(FailedExitTestCase):
    """The controller's cause, given the agent's sample of rank 0."""

    def find_cause(self, counts, waiting, error=None):
        self.crash()
        self.wait()
        ((_, stuck),) = self.monitor.sample()

        world = ReportingWorld(10).train()
        world.details = {0: {"function": ""}, waiting: {"is_waiting": True}}
        if error:
            world.hosts[0].send(world.hosts[0].talk.encode_error_report(0, error))
        world.report(stuck._replace(counters={0: counts[0]}), *counts[1:], secs=15)
        return world.run.state.failure

    def test_peer_that_lags_because_it_waits_for_the_ranks_file_is_not_blamed(self):
        for error in (None, RankError("RuntimeError", "the device has failed", "a.py:3 in step")):
            self.start_round(world_size=3)
            cause = self.find_cause((3, 3, 4), waiting=2, error=error)
            self.assertEqual((cause.host, cause.raised), ("h0", error))

    def test_rank_that_timed_out_is_not_blamed_for_its_hung_peer(self):
        for state in "ZD":
            self.patch(monitor, "read_process", lambda pid, state=state: (state, 0, 0))
            self.start_round(world_size=3)
            self.monitor.failed_exits.has_lost_peer = lambda child: True
            cause = self.find_cause((4, 3, 3), waiting=2)
            self.assertEqual((cause.host, cause.is_certain), ("h1", True))
