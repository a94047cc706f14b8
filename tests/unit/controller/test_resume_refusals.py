"""The controller's part of resuming a Trainer: which refusals end a run, and the ID that its rounds share."""

from dataclasses import replace

from flodl_tw.agent.rank_site.flodl_resume.choice import FinishedError
from flodl_tw.agent.rank_site.flodl_resume.record import (
    CannotResumeError,
    FatalCannotResumeError,
    PermanentCannotResumeError,
)
from flodl_tw.core.wire.assignment import parse_assignment
from flodl_tw.core.wire.rank_errors import HANDLED, LOGGED
from flodl_tw.testing import ClockedController, make_hello
from tests.support.in_memory import InMemoryTestCase
from tests.support.restarts import BUG, Cluster, rounds
from tests.unit.controller.agent_cluster import AgentCluster


def describe(kind, prefix=""):
    module = kind.__module__.partition("rank_site.")[2]
    return replace(BUG, type=f"{prefix}{module}.{kind.__name__}")


REFUSAL = describe(PermanentCannotResumeError)


class RefusalTests(InMemoryTestCase):
    def is_final(self, cluster, error=REFUSAL, code=1):
        number = cluster.run.rounds.number
        Cluster.throw(cluster, "a", error)
        cluster.play(f"crash:a:{code} wait:5")
        has_ended = "not restarting" in (cluster.run.failure or "")
        self.assertEqual(cluster.run.rounds.number, number + (not has_ended))
        return has_ended

    def test_refusal_in_the_first_round_ends_the_run_despite_a_spare(self):
        for error in (REFUSAL, describe(FinishedError), describe(FatalCannotResumeError)):
            self.assertTrue(self.is_final(Cluster("abs"), error), error)

    def test_other_errors_restart(self):
        quoted = replace(BUG, message=REFUSAL.text)
        for error in (
            describe(CannotResumeError),
            describe(FinishedError, LOGGED),
            describe(FinishedError, HANDLED),
            quoted,
        ):
            self.assertFalse(self.is_final(Cluster(), error), error)

    def test_rank_that_survived_its_refusal_and_failed_later_restarts(self):
        self.assertFalse(self.is_final(Cluster(), describe(PermanentCannotResumeError, HANDLED), 3))

    def test_refusal_in_a_later_round_ends_the_run_too(self):
        self.assertTrue(self.is_final(Cluster().play("crash:b")))

    def test_world_that_can_grow_restarts(self):
        self.assertFalse(self.is_final(Cluster(max_ranks=3)))
        self.assertFalse(self.is_final(Cluster(target=3).play("wait:300")))

    def test_elastic_job_ends_only_at_its_largest_size(self):
        for nodes in (2, 3):

            class Elastic(AgentCluster):
                options = replace(AgentCluster.options, nnodes=(1, nodes))

            self.assertEqual(self.is_final(Elastic(target=None).play("wait:30")), nodes == 2)


class UniqueIdTests(InMemoryTestCase):
    def test_hosts_that_chose_a_run_id_also_get_the_controllers(self):
        harness = ClockedController(rounds(1))
        peer = harness.dial()
        peer.send(peer.talk.hello(replace(make_hello("a", 1), run_id="none")))
        harness.turn()
        group = parse_assignment(peer.messages()[-1], devices=1, controller_address=("head", 1)).group
        self.assertEqual((group.run_id, group.unique_id), ("none", harness.controller.run.run_id))
