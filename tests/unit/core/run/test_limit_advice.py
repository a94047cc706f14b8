"""The advice to raise a limit that may have ended a healthy job."""

from flodl_tw.core.diagnosis import progress
from flodl_tw.core.diagnosis.failure import FailureKind
from flodl_tw.core.diagnosis.signatures import read_timeout_secs
from flodl_tw.core.wire.extensions import Ready
from flodl_tw.core.wire.rank_errors import RankError
from tests.support.in_memory import InMemoryTestCase
from tests.unit.core.run.reporting import ReportingWorld

TIMEOUT = "Timed out waiting 20000ms for recv operation to complete"
STUCK = (4, 3, 4)


def list_advice(failure):
    return [note for note in failure.notes if ", raise " in note]


class TorchTimeoutTests(InMemoryTestCase):
    def setUp(self):
        super().setUp()
        self.world = ReportingWorld().train()

    def time_out(self, message=TIMEOUT):
        host = self.world.hosts[0]
        error = RankError("RuntimeError", message)
        host.send(host.talk.encode_error_report(0, error) + host.talk.encode_exit(0, 1))
        self.world.harness.turn()
        failure = self.world.run.state.failure
        self.assertEqual((failure.kind, failure.rank), (FailureKind.HANG, 1))
        return "\n".join(list_advice(failure))

    def test_working_host_is_named_instead_of_the_one_that_prints_a_traceback(self):
        self.world.report(*STUCK, secs=19, writing=[1]).report(*STUCK, secs=30, writing=[0])
        self.assertRegex(self.time_out(), "^a rank on h1 was still working;.* raise torch's timeout")

    def test_many_busy_hosts_do_not_displace_the_earlier_work(self):
        self.patch(progress, "MAX_WORK_RECORDS", 40)
        self.world = ReportingWorld().train()
        self.world.report(*STUCK, secs=19, writing=[1]).report(*STUCK, secs=30, writing=[0, 1, 2])
        self.assertIn("on h1", self.time_out())

    def test_work_counts_although_the_failing_rank_issues_another_collective(self):
        self.world.report(*STUCK, secs=20, writing=[1]).report(5, 3, 4)
        self.assertIn("on h1", self.time_out())

    def test_long_cleanup_of_the_failing_rank_is_not_work(self):
        self.world.report(*STUCK, secs=19).report(*STUCK, secs=30, writing=[0])
        self.assertEqual(self.time_out(), "")

    def test_traceback_is_not_work_if_the_timeout_is_unknown(self):
        self.world.report(*STUCK, secs=19).report(*STUCK, secs=2, writing=[0])
        self.assertEqual(self.time_out("Application timeout caused pair closure"), "")

    def test_work_that_ended_early_in_the_wait_does_not_count(self):
        self.world.report(*STUCK, secs=4, writing=[1]).report(*STUCK, secs=16)
        self.assertEqual(self.time_out(), "")

    def test_timeout_is_read_from_each_backend(self):
        for message, secs in (
            (TIMEOUT, 20),
            ("collective operation timeout: WorkNCCL(SeqNum=7, Timeout(ms)=600000) ran for 600012 milliseconds", 600),
            ("Operation timed out after 8416 ms", 8.416),
            ("wait timeout after 300ms, keys: /never", 0.3),
            ("Timed out after 61 seconds waiting for clients. 1/2 clients joined.", 61),
            ("Rank 1 failed to pass monitoredBarrier in 5000 ms", 5),
            ("Socket Timeout", None),
        ):
            self.assertEqual(read_timeout_secs(RankError("RuntimeError", message)), secs, message)


class HangTimeoutTests(InMemoryTestCase):
    def restart(self):
        world = ReportingWorld(8, 20, restarts=1).train().report(*STUCK, secs=10)
        self.assertEqual(list_advice(world.run.state.ended_rounds[0].reason), [])
        for host in world.hosts:
            host.messages()
            host.send(host.talk.encode_extension(Ready(0)))
        world.harness.turn()
        world.start_round(1)
        world.details = {rank: {"round": 1} for rank in range(3)}
        return world.train()

    def test_last_round_of_a_restarted_job_has_the_advice(self):
        failure = self.restart().report(*STUCK, secs=10).run.state.failure
        self.assertEqual(list_advice(failure), ["if this wait is expected, raise --hang-timeout"])

    def test_note_about_work_is_not_repeated(self):
        (note,) = list_advice(self.restart().report(*STUCK, secs=22, writing=[1]).run.state.failure)
        self.assertIn("still working", note)

    def test_job_without_a_restart_has_none(self):
        self.assertEqual(list_advice(ReportingWorld(8).train().report(*STUCK, secs=10).run.state.failure), [])
