"""Surplus, unhealthy and dead nodes. A job must never wait for a node that cannot join."""

from tests.real.slurm.cases import SlurmTestCase
from tests.support.full import full_only


def delay(node, event):
    """Return a health check that keeps ``node`` from joining until a rank records ``event``."""
    return f"--health-check 'until [ $(hostname) != {node} ] || grep -qs \\\"{event}\\\" events; do sleep 1; done'"


class NodeTests(SlurmTestCase):
    def launch(self, nodes, options):
        self.submit(
            f"-N{nodes} --no-kill --gpus-per-node 1",
            f"srun --no-kill flodl-tw launch --max-restarts 1 --health-check-timeout 180 {options} rank.py",
        )

    def wait_for_spare(self):
        self.wait_for_events(2, "start")
        self.wait_until(lambda: "as a spare" in self.read("out"))

    def test_surplus_node_is_a_spare(self):
        self.launch(3, "--nnodes 2")
        self.wait_for_spare()
        self.assert_completes(2)

    def test_spare_that_misses_the_whole_job_exits_with_it(self):
        self.launch(3, f"--nnodes 2 {delay('node3', 'done')}")
        self.assert_completes(2)

    def test_unhealthy_node_ends_the_job(self):
        for node in ("node1", "node2"):
            self.launch(2, f"--health-check 'test $(hostname) != {node}'")
            self.assert_ends("FAILED", 1)
            self.assertRegex(self.read("out"), f"no other node can join.*'{node}'.*health check")

    def test_script_that_one_node_lacks_ends_the_job(self):
        for node in ("node1", "node2"):
            script = f"$([ $(hostname) = {node} ] && echo missing.py || echo rank.py)"
            self.submit("-N2", f"srun bash -c 'exec flodl-tw launch --max-restarts 3 {script}'")
            self.assert_ends("FAILED", 2)
            self.assertRegex(self.read("out"), f"no other node can join.*'{node}'.*missing.py")

    def test_node_without_working_gpus_ends_the_job(self):
        self.touch("broken.node2")
        self.launch(2, "")
        self.assert_ends("FAILED")
        self.assertRegex(self.read("out"), "no other node can join.*'node2'")

    def test_spare_replaces_an_unhealthy_first_node(self):
        self.touch("finish")
        self.launch(3, "--nnodes 2 --health-check 'test $(hostname) != node1'")
        # srun reports the highest exit status, which is the unhealthy node's.
        self.assert_ends("FAILED", 1)
        self.assertEqual({event["host"] for event in self.find_events("done")}, {"node2", "node3"})

    @full_only
    def test_spare_whose_health_check_outlasts_the_job_gets_the_result(self):
        check = "--health-check '[ $(hostname) != node3 ] || sleep 20'"
        self.launch(3, f"--nnodes 2 --rdzv-conf last_call_timeout=1 {check}")
        self.assert_completes(2)

    @full_only
    def test_any_node_can_lose_the_race_to_join(self):
        for _ in range(8):
            self.launch(3, "--nnodes 2")
            self.assert_completes(2)

    @full_only
    def test_spare_replaces_a_dead_node_after_the_join_timeout(self):
        self.launch(3, f"--nnodes 2 --rdzv-conf join_timeout=20 {delay('node3', 'start')}")
        self.wait_for_spare()
        self.cluster.crash("node2")
        self.wait_for_events(2, "start", round=1)
        self.cluster.mark_down("node2")
        self.touch("finish")
        # From 23.02 on, srun fails if it has lost a node.
        self.assert_ends("FAILED" if self.cluster.read_version() >= "23.02" else "COMPLETED")
        self.assertEqual({event["host"] for event in self.find_events("done", world_size=2)}, {"node1", "node3"})

    @full_only
    def test_dead_node_without_a_spare_ends_the_job(self):
        self.launch(2, "--outage-timeout 25")
        self.wait_for_events(2, "start")
        self.cluster.crash("node2")
        self.cluster.mark_down("node2")
        self.assert_ends("FAILED")
        self.assertRegex(self.read("out"), "no other node can join.*'node2'")
