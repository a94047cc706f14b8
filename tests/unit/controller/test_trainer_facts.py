"""Every host gets the same facts for correcting transformers' Trainer."""

from flodl_tw.core.wire.assignment import parse_assignment
from flodl_tw.core.wire.negotiation import NO_OPTIONS, JoinOptions
from flodl_tw.testing import ClockedController, make_hello
from tests.support.in_memory import InMemoryTestCase
from tests.support.restarts import rounds

FIXED = rounds(2, quorum=2)


def form_world(settings, first=None, second=None):
    """Return the Group of each of two hosts with these options."""
    harness = ClockedController(settings)
    peers = [harness.dial(), harness.dial()]
    for peer, name, options in zip(peers, "ab", (first, second), strict=True):
        peer.send(peer.talk.hello(make_hello(name, 1), options or JoinOptions()))
        harness.turn()
    return [parse_assignment(peer.messages()[-1], devices=1, controller_address=("head", 1)).group for peer in peers]


class TrainerFactTests(InMemoryTestCase):
    def test_all_hosts_get_the_slurm_job_of_rank_0(self):
        groups = form_world(FIXED, JoinOptions(slurm_job="7", requeues=2), JoinOptions(slurm_job="8"))
        self.assertEqual([(group.slurm_job, group.requeues) for group in groups], [("7", 2)] * 2)

    def test_one_host_without_the_probe_decides_for_all(self):
        for second, has_probes in ((JoinOptions(), True), (JoinOptions(has_no_probe=True), False), (NO_OPTIONS, False)):
            groups = form_world(FIXED, second=second)
            self.assertEqual([group.has_probes for group in groups], [has_probes] * 2, second)

    def test_job_is_elastic_if_the_user_allows_several_sizes(self):
        for settings, nnodes, is_elastic in (
            (rounds(), (2, 2), False),
            (rounds(), (1, 2), True),
            (FIXED, None, False),
            (rounds(2), None, True),
            (rounds(2, quorum=2, max_ranks=4), None, True),
        ):
            options = JoinOptions(nnodes=nnodes)
            groups = form_world(settings, options, options)
            self.assertEqual([group.is_elastic for group in groups], [is_elastic] * 2, (settings, nnodes))
