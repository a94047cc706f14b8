"""The wait for a spare, after a suspect has returned and failed again. The maximum join timeout is 600 s."""

import json

from flodl_tw.core.wire.extensions import Torchrun
from tests.support.in_memory import InMemoryTestCase
from tests.support.restarts import Cluster

RETURNED = "crash:a crash:a drop:s wait:10"


def play(script, **settings):
    """Play the script after 'a' has returned, because its spare 's' has left."""
    return Cluster("abs", quorum=2, restarts=30, **settings).play(f"{RETURNED} {script}")


class ReplacementWaitTests(InMemoryTestCase):
    def check(self, script, world, quarantined=""):
        cluster = play(script)
        self.assertIsNone(cluster.run.failure, script)
        self.assertEqual((cluster.world, "".join(cluster.harness.controller.quarantine)), (world, quarantined), script)

    def test_spare_replaces_the_host(self):
        self.check("crash:a wait:35 join:s", "sb", "a")

    def test_host_is_tried_again_after_half_of_the_timeout(self):
        self.check("crash:a wait:299", "")
        self.check("crash:a wait:300", "ab")

    def test_wait_is_not_repeated(self):
        for ending in ("wait:300", "post:include:a crash:a", "join:s drop:s wait:10", "drop:a join:a"):
            self.check(f"crash:a {ending} crash:a", "ab")

    def test_other_failures_cause_no_wait(self):
        for script in ("wait:600 crash:a", "crash:b", "crash:b crash:b", "timeout:a", "drop:a join:a"):
            self.check(script, "ab")

    def test_replacement_can_have_the_same_name(self):
        self.check("crash:a wait:5 drop:a join:a", "ab")
        self.check("crash:a wait:5 depart:a drop:a join:a", "ab")

    def test_missing_hosts_get_the_whole_join_timeout(self):
        self.check("crash:a wait:290 drop:b wait:599 join:b", "ab")
        self.check("crash:a wait:290 drop:a wait:599 join:a", "ab")
        self.check("crash:a wait:290 drop:b post:include:a wait:599 join:b", "ab")
        self.check("crash:a wait:290 post:exclude:a wait:599 join:s", "sb", "a")

    def test_join_timeout_starts_when_the_wait_ends(self):
        self.assertIn("quorum not met", play("crash:a wait:5 drop:a wait:600").run.failure)

    def test_host_that_joins_is_told_of_the_longer_timeout(self):
        self.assertEqual(play("crash:a wait:100 drop:b").join("b").formation_wait_secs, 800)

    def test_host_is_cleared_if_its_rank_also_fails_on_the_spare(self):
        self.check("crash:a join:s crash:s crash:s", "sb")

    def test_next_run_inherits_nothing(self):
        cluster = play("crash:a")
        cluster.run.abort("enough", "127.0.0.1")
        self.assertEqual(cluster.play("wait:0 drop:a+drop:b join:a join:b").world, "ab")

    def test_operator_can_start_the_round(self):
        cluster = play("crash:a")
        cluster.run.arm("127.0.0.1")
        self.assertEqual(cluster.play("wait:0").world, "ab")

    def test_no_wait_if_no_host_can_join(self):
        cluster = play("")
        self.patch(type(cluster.run.window.expected), "is_complete", True)
        cluster.crash("a")
        cluster.harness.turn()
        self.assertEqual((cluster.run.is_open, cluster.run.window.pause_secs), (True, 0))

    def test_wait_ends_when_the_controller_gives_up_its_port(self):
        cluster = play("crash:a")
        cluster.harness.server.give_up_port()
        self.assertEqual(cluster.play("wait:0").world, "ab")

    def test_wait_without_spare_ranks_needs_room_in_the_world(self):
        for max_ranks, world in ((2, "ab"), (3, "")):
            cluster = Cluster("ab", quorum=2, spare_ranks=0, max_ranks=max_ranks)
            cluster.run.state.history.returned_at["a"] = 0
            self.assertEqual(cluster.play("crash:a crash:a").world, world)

    def test_no_wait_if_torchrun_manages_a_host(self):
        cluster = play("")
        peer = cluster.peers["b"]
        peer.send(peer.talk.encode_extension(Torchrun(2, 2, 1, "")))
        cluster.crash("a")
        cluster.harness.turn()
        self.assertEqual((cluster.run.is_open, cluster.run.window.pause_secs), (True, 0))

    def test_late_report_of_the_same_error_undoes_the_wait(self):
        self.check("throw:a+crash:a+throw:b", "ab")
        self.check("throw:a+crash:a+throw:b crash:a", "")

    def test_refusals_do_not_count_toward_the_limit(self):
        window = play("crash:a join:u:9").run.window
        self.assertEqual((len(list(window.refused_hosts)), window.refused), (1, 0))

    def test_no_wait_after_an_elastic_world_has_grown(self):
        cluster = Cluster("ab", quorum=2, max_ranks=3).play("crash:a join:s crash:a")
        self.assertEqual(cluster.world, "sb")
        self.assertEqual(cluster.play("drop:s wait:10 join:s wait:30 crash:a").world, "abs")

    def test_last_host_that_can_arrive_replaces_the_suspect(self):
        for script in ("crash:a join:s", "crash:a+join:s"):
            cluster = play("")
            window = cluster.run.window
            window.can_host_arrive = lambda window=window: window.ledger.joined_hosts < 3
            self.assertEqual(cluster.play(script).world, "sb")

    def test_wait_has_an_absolute_limit(self):
        cluster = play("")
        self.patch(type(cluster.run.window), "configured_cap_secs", 604800)
        self.assertEqual(cluster.play("crash:a wait:1800").world, "ab")

    def test_wait_is_explained(self):
        cluster = play("")
        cluster.crash("a")
        cluster.harness.turn()
        self.assertEqual(cluster.run.window.pause_secs, 300)
        cluster.play("wait:0 wait:260")
        self.line("'a' failed again", "waiting up to 5 min")
        body = cluster.harness.http(b"GET /run.json HTTP/1.0\r\n\r\n").partition(b"\r\n\r\n")[2]
        window = json.loads(body)["window"]
        self.assertEqual(window["blocking_on"], "waiting up to 40 s for a host to replace 'a'")
        self.assertEqual(window["cap_secs_left"], 640)
