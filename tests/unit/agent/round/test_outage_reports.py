"""What a host withholds during an outage, and how long it waits for the decision about a failed round."""

from flodl_tw.core.wire.extensions import RoundEnded
from flodl_tw.core.wire.progress import decode_progress
from tests.unit.agent.outage_link import OUTAGE_SECS, RoundTestCase

TRACEBACK = b'Traceback (most recent call last):\n  File "a.py", line 1, in f\n'
BUG = TRACEBACK + b"ValueError: bad batch\n"
LOST_PEER = TRACEBACK + b"RuntimeError: Connection closed by peer [10.0.0.2]:41234\n"
DECISION_SECS = 60
ENDED = RoundEnded(0, "a crash", 1)


class ProgressTests(RoundTestCase):
    def setUp(self):
        self.start()
        self.counts = []
        send = self.link.send_progress

        def record(payload):
            self.counts.append(decode_progress(payload).collectives)
            send(payload)

        self.link.send_progress = record
        self.cut(5)
        self.counts.clear()

    def list_first_counts(self):
        """End the outage, and return the collectives in the next three reports."""
        self.restore()
        self.measure(lambda: len(self.counts) == 3)
        return self.counts

    def test_reports_do_not_pile_up_during_an_outage(self):
        self.rank.is_training = True
        self.wait(30)
        self.assertEqual(self.counts, [])
        self.assertEqual(self.list_first_counts(), [1, 1, 1])

    def test_progress_during_the_outage_is_reported_once_afterward(self):
        self.rank.is_training = True
        self.wait(5)
        self.rank.is_training = False
        self.wait(5)
        self.assertEqual(self.list_first_counts(), [1, 0, 0])

    def test_outage_is_not_reported_as_progress(self):
        self.wait(10)
        self.assertEqual(self.list_first_counts(), [0, 0, 0])


class DecisionTests(RoundTestCase):
    def measure_wait(self):
        return self.measure(lambda: self.group.done.called)

    def test_host_waits_while_the_controller_may_be_waiting_for_another_one(self):
        self.start()
        self.children.exit(1, LOST_PEER)
        self.wait(OUTAGE_SECS + 120 + 10)
        self.receive(ENDED)
        self.assertEqual(self.successResultOf(self.group.done), ENDED)
        self.link.close()
        self.wait(3)
        self.assertEqual(self.clock.getDelayedCalls(), [])

    def test_host_leaves_if_a_reachable_controller_never_decides(self):
        self.start()
        self.children.exit(5, BUG)
        secs = self.measure_wait()
        self.assert_between(secs - DECISION_SECS, OUTAGE_SECS + 120, OUTAGE_SECS + 135)
        self.assertEqual(self.successResultOf(self.group.done).status, 5)
        self.assertIn(f"has not decided on a restart within {secs:.0f} s", self.lines[-1])

    def test_only_host_of_a_world_does_not_wait_for_another(self):
        self.start(hosts=1)
        self.children.exit(1, BUG)
        self.assertEqual(self.measure_wait(), DECISION_SECS)

    def test_timeout_is_unchanged_without_an_outage_timeout(self):
        self.start(outage_secs=0, pause_secs=0)
        self.children.exit(1, LOST_PEER)
        self.assertEqual(self.measure_wait(), DECISION_SECS)

    def test_cut_off_host_stays_for_a_restart_or_to_report_its_failure(self):
        for hosts, pause_secs, stderr in ((2, 20, LOST_PEER), (2, 20, BUG), (2, 0, BUG), (2, 0, b""), (1, 20, BUG)):
            with self.subTest(hosts=hosts, pause_secs=pause_secs, stderr=stderr):
                self.start(hosts=hosts, pause_secs=pause_secs, outage_secs=300)
                self.cut(3)
                self.children.exit(1, stderr)
                self.wait(70)
                self.restore()
                self.assertNoResult(self.group.done)

    def test_cut_off_host_leaves_if_it_has_neither_a_restart_nor_a_cause(self):
        self.start(pause_secs=0, outage_secs=300)
        self.cut(3)
        self.children.exit(1, LOST_PEER)
        self.assertEqual(self.measure_wait(), DECISION_SECS)
        self.assertEqual(self.lines[-1], "leaving: the ranks have failed, and the controller is still unreachable")

    def test_cut_off_host_that_never_pauses_stays_for_a_restart(self):
        self.start(pause_secs=0, outage_secs=300, max_restarts=3)
        self.cut(3)
        self.children.exit(1, LOST_PEER)
        self.wait(DECISION_SECS + 30)
        self.assertNoResult(self.group.done)

    def test_reachable_host_of_a_job_without_restarts_stays_for_the_cause(self):
        self.start(pause_secs=0)
        self.children.exit(1, LOST_PEER)
        self.wait(DECISION_SECS + 30)
        self.assertNoResult(self.group.done)
