"""``--nnodes``, ``--node-rank`` and the job ID, as ``launch`` sends them in its hello."""

from __future__ import annotations

from flodl_tw.core.close_reasons import LinkCloseReason
from flodl_tw.core.errors import WireError
from flodl_tw.core.membership.window_policy import WindowSettings
from flodl_tw.core.run.settings import RoundSettings
from flodl_tw.core.wire.extensions import UNNEEDED, Ready
from tests.unit.core.run.nodes import NodeTestCase


class NodeTests(NodeTestCase):
    def test_nodes_are_counted_whatever_their_size(self) -> None:
        self.start(3, 3)
        self.join("a")
        self.join("b", 4)
        self.assertEqual(self.advance(400), "")
        self.join("c", 2)
        self.assertIn("window-closed", self.join("d").reason)
        self.assertEqual(self.advance(), "abbbbcc")

    def test_restart_forms_if_the_smallest_new_host_is_needed_for_the_rank_multiple(self) -> None:
        self.start(1, 4, rounds=RoundSettings(max_restarts=1, rank_multiple=4, max_backoff_secs=0, spare_ranks=8))
        *survivors, lost = (self.join(host, size) for host, size in zip("abcd", (8, 2, 8, 2), strict=True))
        self.advance()
        self.join("e", 8)
        self.job.link_closed(lost, LinkCloseReason.CLOSED)
        self.advance()
        self.join("d", 2)
        for member in survivors:
            self.job.handle_extension(member, Ready(0))
        self.advance(60)
        self.assertEqual(len(self.advance()), 20)

    def test_controllers_host_has_rank_0_unless_another_has_node_rank_0(self) -> None:
        for options, order in (({}, "cab"), ({"node_rank": 1}, "cba"), ({"node_rank": 0}, "bca")):
            self.start(3, 3, first_host="c")
            self.join("a")
            self.join("b", **options)
            self.join("c")
            self.assertEqual(self.advance(), order)

    def test_late_nodes_grow_the_world_up_to_the_maximum(self) -> None:
        for first_size, late_size in ((1, 4), (4, 1)):
            self.start(1, 2)
            first = self.join("a", first_size)
            self.assertEqual((self.advance(29), self.advance(1)), ("", "a" * first_size))
            self.join("b", late_size, node_rank=0)
            self.join("c", node_rank=1)
            self.assertEqual(self.advance(30), "")
            self.job.handle_extension(first, Ready(0))
            world = "b" * late_size + "a" * first_size
            self.assertEqual(self.advance(), world)
            self.assertEqual(self.advance(100), world)

    def test_node_ranks_order_the_world_and_are_unique(self) -> None:
        self.start(3, 3)
        holder = self.join("x", node_rank=2)
        self.assertRegex(self.join("c", node_rank=2).reason, "duplicate-node-rank: .c. has --node-rank 2, which .x.")
        self.job.link_closed(holder, LinkCloseReason.CLOSED)
        self.join("c", node_rank=2)
        self.join("b", 2, node_rank=1)
        self.join("a")
        self.assertEqual(self.advance(), "abbc")

    def test_other_jobs_are_refused(self) -> None:
        self.start(2, 2)
        for run_id in ("8", None):
            self.assertIn("run-mismatch", self.join("a", run_id=run_id).reason)
        self.join("a")
        self.assertIn("nnodes-mismatch", self.join("b", nnodes=(2, 3)).reason)

    def test_finishing_job_does_not_take_a_node_of_the_next_as_a_spare(self) -> None:
        self.start(1, 2)
        first = self.join("a", nnodes=None)
        self.join("b")
        self.advance()
        self.job.rank_exited(first, 0, 0)
        self.advance()
        self.assertIn("window-closed", self.join("c", command_digest="next").reason)

    def test_operator_target_overrides_nnodes(self) -> None:
        self.start(2, 2, window=WindowSettings(target_ranks=1))
        self.join("a")
        self.assertEqual(self.advance(), "a")

    def test_invalid_options_are_rejected(self) -> None:
        self.start(1, 1)
        for nnodes in ((0, 1), (2, 1), (1,), (1, 1 << 40)):
            self.assertRaises(WireError, self.join, "a", nnodes=nnodes)
        self.assertRaises(WireError, self.join, "a", node_rank=-1)


class TaskOrderTests(NodeTestCase):
    def form(self, tasks, first_host, fixed="", **settings):
        """Join ``tasks``, which are in the order of their IDs. Hosts such as a and A share a machine."""
        self.start(len(tasks), len(tasks), first_host=first_host, **settings)
        self.members = [self.join_task(host, tasks.index(host), host not in fixed) for host in sorted(tasks)]
        return self.advance()

    def join_task(self, host, task, is_movable=True):
        address = f"10.0.0.{ord(host.lower())}"
        return self.join(host, address=address, node_rank=task, is_node_rank_movable=is_movable)

    def test_only_the_controllers_host_moves(self):
        self.assertEqual(self.form("dbac", "a"), "adbc")
        self.assertEqual(self.form("adbc", "a"), "adbc")

    def test_order_does_not_depend_on_the_task_that_started_the_controller(self):
        for first_host in "aA":
            self.assertEqual(self.form("cCaAbB", first_host), "aAcCbB")
            self.assertEqual(self.form("abcABC", first_host), "abcABC")

    def test_node_rank_wins(self):
        for fixed, order in (("dbac", "dbac"), ("d", "dbac"), ("a", "dbac"), ("b", "abdc")):
            self.assertEqual(self.form("dbac", "a", fixed), order, fixed)

    def test_separate_controller_keeps_the_order(self):
        self.assertEqual(self.form("dbac", None), "dbac")

    def test_restart_keeps_the_order(self):
        self.form("cba", "a", rounds=RoundSettings(max_restarts=1, max_backoff_secs=0))
        *survivors, lost = self.members
        self.job.link_closed(lost, LinkCloseReason.CLOSED)
        self.advance()
        self.join_task("d", 0)
        for member in survivors:
            self.job.handle_extension(member, Ready(0))
        self.assertEqual(self.advance(60), "adb")


class ExpectedHostTests(NodeTestCase):
    def train(self, hosts, min_nodes, max_nodes):
        self.start(min_nodes, max_nodes, expected_hosts=len(hosts), rounds=RoundSettings(max_restarts=1))
        self.members = {host: self.join(host) for host in hosts}
        self.assertEqual(self.advance(), hosts[:max_nodes])

    def restart(self):
        self.assertEqual((self.advance(), self.advance(), self.job.failure), ("", "", None))
        for member in list(self.job.barrier.stopping):
            self.job.handle_extension(member, Ready(0))
        return self.advance()

    def test_lost_node_is_not_awaited(self):
        for nnodes, world in (((2, 3), "ac"), ((2, 2), "ac"), ((1, 8), "ac"), ((3, 3), "")):
            self.train("abc", *nnodes)
            self.job.link_closed(self.members["b"], LinkCloseReason.CLOSED)
            self.assertEqual(self.restart(), world)
        self.assertIn("no other node can join: 'b' has left", self.job.failure)

    def test_run_fails_only_once_every_node_can_learn_why(self):
        self.start(3, 3, expected_hosts=3)
        self.join("a")
        self.join("b", unhealthy="no GPU")
        self.assertEqual((self.advance(100), self.job.failure), ("", None))
        self.join("c", nnodes=(2, 2))
        self.advance()
        self.assertRegex(self.job.failure, r"'b' was refused \(no GPU\), 'c' was refused .*--nnodes")

    def test_other_jobs_and_nodes_that_will_retry_do_not_count(self):
        self.start(1, 2, expected_hosts=2)
        self.join("a", node_rank=0)
        self.join("x", run_id="8", unhealthy="no GPU")
        self.join("b", node_rank=0)
        self.assertEqual(self.advance(), "")
        self.join("b")
        self.assertEqual(self.advance(), "ab")

    def test_excluded_node_is_awaited_until_the_join_timeout(self):
        self.train("ab", 2, 2)
        self.job.exclude("b", "slow", "127.0.0.1")
        self.assertEqual((self.restart(), self.advance(599), self.job.failure), ("", "", None))
        self.advance(1)
        self.assertIn("'b' is quarantined", self.job.failure)

    def test_late_node_learns_the_result(self):
        for code in (0, 3):
            self.start(1, 1, expected_hosts=2)
            member = self.join("a")
            self.advance()
            self.job.rank_exited(member, 0, code)
            self.advance()
            self.job.link_closed(member, LinkCloseReason.CLOSED)
            self.advance()
            self.assertTrue(self.job.is_over)
            # This node has moved on to the step's next command.
            self.assertIn("window-closed", self.join("a").reason)
            link = self.job.links[self.join("b")]
            self.advance()
            link.send_abort.assert_called_once_with(self.job.failure if code else UNNEEDED)
