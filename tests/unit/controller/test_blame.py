"""The host that is blamed for a failed round, on an in-memory controller."""

from dataclasses import replace

from tests.support.in_memory import InMemoryTestCase
from tests.support.restarts import BUG, Cluster

WATCHDOG = "[Rank 0] ProcessGroupNCCL watchdog failed while checking for a timeout"


class BlameTests(InMemoryTestCase):
    def list_quarantined(self, cluster):
        return list(cluster.harness.controller.quarantine)

    def test_cuda_error_that_the_nccl_watchdog_reports_is_not_a_lost_peer(self):
        for suffix, quarantined in ((": CUDA error: uncorrectable ECC error encountered", ["a"]), ("", [])):
            cluster = Cluster("abs")
            for _ in range(2):
                cluster.throw("a", replace(BUG, type="DistBackendError", message=WATCHDOG + suffix))
                cluster.play("crash:a")
            self.assertEqual(self.list_quarantined(cluster), quarantined)

    def test_error_on_every_rank_of_one_host_counts_against_that_host(self):
        cluster = Cluster("", target=3).play("join:a:2 join:b join:s:2")
        peer = cluster.peers["a"]
        for _ in range(2):
            for rank in peer.talk.ranks:
                peer.send(peer.talk.encode_error_report(rank, BUG))
            cluster.play("crash:a")
        self.assertEqual(self.list_quarantined(cluster), ["a"])

    def test_failures_of_another_rank_do_not_release_a_quarantined_host(self):
        for first, second in ("ab", "ba"):
            cluster = Cluster("abst").play(f"crash:{first} crash:{first} crash:{second} crash:{second}")
            self.assertEqual(self.list_quarantined(cluster), [first, second])

    def test_error_that_reaches_every_rank_is_no_longer_noted_as_partly_shared(self):
        cluster = Cluster("abc", target=3).play("throw:a+crash:a+throw:b+throw:c")
        cause = cluster.run.state.ended_rounds[-1].reason
        self.assertEqual((cause.is_certain, cause.notes), (False, ()))
