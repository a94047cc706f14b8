"""The last notification of a batch job, which depends on whether it is requeued."""

from signal import SIGTERM, SIGUSR1

from flodl_tw.batch.result import MAX_RESULT_BYTES, MAX_STOP_PROBLEM_CHARS, Training, decode_result, encode_result
from flodl_tw.batch.supervisor import REQUEUE_SIGNAL_SECS
from flodl_tw.core.status.notification import Notification, Occasion
from tests.unit.batch.supervision import SupervisorTestCase

REQUEUE = "requeueing job 7, because it has "


class NotificationTests(SupervisorTestCase):
    def start(self, **attributes):
        super().start(**attributes)
        self.sent = []
        self.supervisor.notify = self.sent.append

    def finish(self, result, srun_status, **fields):
        super().finish(result, srun_status, job_id="abc", summary="job ended\n  cause", **fields)

    def assert_sent(self, occasion, *lines, job_id="abc"):
        self.successResultOf(self.status)
        self.assertEqual(self.sent, [Notification(occasion, lines, job_id)])

    def test_end_has_the_launchers_summary_and_the_verdict(self):
        self.start()
        self.finish("done", 1, oom_host="node2")
        self.assert_sent(Occasion.END, "job ended", "  cause", *self.lines)
        self.assertIn("has failed", self.lines[0])

    def test_end_without_a_result(self):
        self.start()
        self.srun.callback(2)
        self.assert_sent(Occasion.END, "job 7 has ended with status 2 and no result; see its output", job_id="7")

    def test_requeue_is_a_restart_that_follows_slurms_signal(self):
        self.start(hosts=["node1"])
        self.finish("failed", 1)
        self.assertEqual((self.job.requeues, self.sent), (1, []))
        self.supervisor.handle_signal(SIGTERM)
        self.assert_sent(Occasion.RESTART, "job ended", "  cause", REQUEUE + "lost a node")

    def test_time_limit_does_not_read_as_an_abort(self):
        self.start()
        self.supervisor.handle_signal(SIGUSR1)
        self.wait(1)
        self.finish("aborted", 1)
        self.wait(REQUEUE_SIGNAL_SECS)
        self.assert_sent(Occasion.RESTART, REQUEUE + "reached its time limit")

    def test_time_limit_names_a_failed_save(self):
        self.start()
        self.supervisor.handle_signal(SIGUSR1)
        self.wait(1)
        self.finish("aborted", 1, stop_problems="rank 0 failed during the stop")
        self.wait(REQUEUE_SIGNAL_SECS)
        self.assert_sent(Occasion.RESTART, "rank 0 failed during the stop", REQUEUE + "reached its time limit")

    def test_requeue_during_a_save_is_notified_before_slurm_kills_the_job(self):
        self.start()
        self.supervisor.handle_signal(SIGUSR1)
        self.wait(160)
        self.assertEqual(len(self.sent), 1)
        self.finish("aborted", 1)
        self.assert_sent(Occasion.RESTART, REQUEUE + "reached its time limit", job_id="7")

    def test_failed_requeue_is_an_end(self):
        self.start(hosts=["node1"], failures={"scontrol": 99})
        self.finish("failed", 1)
        self.assert_sent(Occasion.END, "job ended", "  cause", *self.lines)
        self.assertIn("cannot requeue", self.lines[-1])

    def test_job_that_is_cancelled_before_its_requeue_ends(self):
        self.start(hosts=["node1"], failures={"scontrol": 1})
        self.job.on_retry = self.job.cancel
        self.finish("failed", 1)
        self.assert_sent(Occasion.END, "job ended", "  cause", *self.lines)

    def test_longest_summary_fits_in_the_result(self):
        end = Notification(Occasion.END, ("\U0001f600" * 1000,) * 48, "abc")
        training = Training("failed", stop_problems="\U0001f600" * MAX_STOP_PROBLEM_CHARS).with_notification(end)
        self.assertEqual(decode_result(b"t", encode_result(b"t", training)[:MAX_RESULT_BYTES]), training)
