"""The rounds whose output is kept, and which of them are called failed."""

from flodl_tw.core.status.output_selection import select_tails
from tests.support.in_memory import InMemoryTestCase
from tests.support.restarts import Cluster

PREEMPTION = "depart:a drop:a join:a"


class KeptRoundTests(InMemoryTestCase):
    def play(self, script, **policy):
        self.cluster = Cluster("ab", **policy).play(script)
        self.controller = self.cluster.harness.controller

    def assert_kept(self, *expected):
        self.cluster.harness.turn()
        self.assertEqual(tuple((each.number, each.has_failed) for each in self.controller.output.rounds), expected)

    def test_stop_keeps_the_last_crash(self):
        self.play("crash:a")
        self.controller.record_signal("SIGTERM", "a", is_stop=True)
        self.cluster.crash("a", "-15")
        self.assert_kept((0, True), (1, False))

        for output in self.controller.output.rounds:
            output.tails[0].write_at(0, b"loss\n")
        tails = select_tails(self.controller.output, self.controller.build_report())
        self.assertEqual([(tail.round, tail.failed) for tail in tails], [(0, True), (1, False)])

    def test_abort_keeps_the_last_crash(self):
        self.play("crash:a")
        self.cluster.run.abort("enough", "here")
        self.assert_kept((0, True), (1, False))

    def test_preempted_round_is_kept_beside_the_last_crash(self):
        self.play(f"{PREEMPTION} {PREEMPTION}")
        self.assert_kept((1, False), (2, False))
        self.play(f"crash:a {PREEMPTION} {PREEMPTION}")
        self.assert_kept((0, True), (2, False), (3, False))

    def test_aborted_run_displaces_the_crash_of_an_earlier_run(self):
        self.play("crash:a")
        for expected in (((0, True), (1, False)), ((0, False),)):
            self.controller.run.abort("enough", "here")
            self.cluster.play("drop:a+drop:b wait:10 wait:10 join:a join:b")
            self.assert_kept(*expected, (0, False))

    def test_later_failure_displaces_an_earlier_one(self):
        self.play("crash:a drop:b join:b")
        self.assert_kept((1, True), (2, False))

    def test_job_that_always_fails_keeps_two_rounds(self):
        self.play("crash:a crash:a crash:a", restarts=2)
        self.assert_kept((1, True), (2, True))
