"""Runs that must not be reported as done."""

from __future__ import annotations

import signal

from tests.real.flodl.cases import ClusterTestCase
from tests.support.network import wait_until


class CoordinatorFailureTests(ClusterTestCase):
    def test_killed_coordinator_fails_the_run(self) -> None:
        cluster = self.create_cluster()
        self.start_controller()
        hosts = self.start_slow_training("flodl-tw", "fdl")
        run = cluster.get_run()
        self.assert_coordinator(run, "running", None)
        cluster.kill(run["coordinator"]["pid"])
        self.assert_coordinator(self.assert_run_ends("failed"), "failed", -signal.SIGKILL)
        self.assert_aborted(*hosts)

    def test_coordinator_does_not_outlive_a_killed_controller(self) -> None:
        cluster = self.create_cluster()
        # Without the delay, the coordinator would exit by itself when its connections close.
        controller = self.start_controller(environ={"TRAIN_TEST_AFTER_JOIN_MS": "600000"})
        hosts = self.start_slow_training("flodl-tw", "fdl")
        pid = cluster.get_run()["coordinator"]["pid"]
        self.assertTrue(cluster.is_running(pid))
        cluster.kill(controller.pid)
        self.assertEqual(-signal.SIGKILL, controller.wait())
        wait_until(lambda: not cluster.is_running(pid), "the coordinator to exit", timeout=10)
        self.assert_aborted(*hosts)

    def test_nonzero_exit_after_training_fails_the_run(self) -> None:
        cluster = self.create_cluster()
        self.start_controller(environ={"TRAIN_TEST_AFTER_JOIN_MS": "500", "TRAIN_TEST_EXIT_CODE": "7"})
        host, fdl_host = cluster.join("a"), cluster.join("b", agent="fdl")
        # Only flodl-tw's agent waits for the result of the run.
        self.assert_trained(host, status=1)
        self.assert_trained(fdl_host)
        run = self.assert_run_ends("failed")
        self.assert_coordinator(run, "failed", 7)
        self.assertIn("simulated failure after training", run["coordinator"]["error"])
        self.assertIn("simulated failure after training", run["failure"])


class MisconfigurationTests(ClusterTestCase):
    def test_hosts_with_another_model_are_refused_under_each_agent(self) -> None:
        cluster = self.create_cluster()
        self.start_controller()
        refused = [cluster.join("c", "--hidden", "4"), cluster.join("d", "--hidden", "4", agent="fdl")]
        self.assertEqual([2, 1], [host.wait() for host in refused])
        self.assert_trained(cluster.join("a"), cluster.join("b", agent="fdl"))
        codes = {each["host"]: each["code"] for each in self.assert_run_ends("done")["refusals"]}
        self.assertEqual({"c": "model-mismatch", "d": "model-mismatch"}, codes)

    def test_nccl_program_fails_with_cpu_backend(self) -> None:
        cluster = self.create_cluster("--backend", "nccl")
        self.start_controller("--backend=cpu")
        hosts = [cluster.join("a"), cluster.join("b", agent="fdl")]
        run = self.assert_run_ends("failed")
        self.assert_coordinator(run, "failed", 1)
        self.assertIn("--backend", run["failure"])
        self.assertNotIn("training", [each["phase"] for each in run["phases"]])
        self.assertEqual([1, 1], [host.wait() for host in hosts])

    def check_missing_coordinator(self, agent: str) -> None:
        cluster = self.create_cluster()
        cluster.environ["FLODL_NET_TIMEOUT_SCALE"] = "0.1"
        self.start_controller(has_coordinator=False)
        hosts = [cluster.join(name, agent=agent) for name in "ab"]
        run = self.assert_run_ends("failed")
        self.assertIsNone(run["coordinator"])
        self.assertIn("--coordinator", run["failure"])
        self.assert_aborted(*hosts)

    def test_missing_coordinator_is_explained_with_flodl_tw(self) -> None:
        self.check_missing_coordinator("flodl-tw")

    def test_missing_coordinator_is_explained_with_fdl(self) -> None:
        self.check_missing_coordinator("fdl")


class NcclTests(ClusterTestCase):
    def test_ranks_reach_the_rendezvous_and_fail_without_a_gpu(self) -> None:
        cluster = self.create_cluster("--backend", "nccl")
        self.start_controller("--backend=nccl")
        hosts = [cluster.join("a"), cluster.join("b", agent="fdl")]
        run = self.assert_run_ends("failed")
        self.assertGreater(run["channels"]["rendezvous"]["bytes_down"], 0)
        self.assert_aborted(*hosts)
        # The rank that creates the NCCL ID fails first, but its peer's error can be reported sooner.
        self.assertRegex("".join(host.output for host in hosts), "rank failed: (NCCL|rendezvous)")
