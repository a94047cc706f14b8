"""Runs that train to the end."""

from __future__ import annotations

import re
import signal
import struct

from tests.real.flodl.cases import FIRST_STEP, ClusterTestCase
from tests.real.flodl.cluster import ADDRESS, parse_weights
from tests.support.network import Process, wait_until

SLOW_SAVE = {"TRAIN_TEST_AFTER_JOIN_MS": "1500"}


class TrainingTests(ClusterTestCase):
    def assert_saved(self, host: Process, name: str) -> None:
        weight = struct.pack("<3f", *parse_weights(host)[-1][:3])
        self.assertIn(weight, (self.cluster.directory / name).read_bytes())

    def test_sync_policy_with_fdl_agents(self) -> None:
        cluster = self.create_cluster("--policy", "sync", "--epochs", "8")
        controller = self.start_controller(environ=SLOW_SAVE)
        self.assert_trained(*[cluster.join(name, agent="fdl") for name in "ab"])
        self.assert_coordinator(self.assert_run_ends("done"), "exited", 0)
        self.assertIn("[coordinator] epoch 7 ", controller.output)

    def test_async_policy_with_manual_start_and_two_ranks_under_each_agent(self) -> None:
        cluster = self.create_cluster("--policy", "async", "--epochs", "20")
        self.start_controller("--start=manual", ranks=None)
        hosts = [cluster.join("a", ranks=2), cluster.join("b", ranks=2, agent="fdl")]
        self.assert_coordinator(cluster.wait_for_run(phase="staging", joined_ranks=4), "idle", None)
        cluster.run("flodl-tw", "start", ADDRESS)
        self.assert_trained(*hosts, ranks=2)
        run = self.assert_run_ends("done")
        self.assert_coordinator(run, "exited", 0)
        codes = {each["rank"]: each["code"] for member in run["members"] for each in member["exits"]}
        self.assertEqual({0: 0, 1: 0, 2: 0, 3: 0}, codes)

    def test_cadence_policy_with_open_admission_and_rearm(self) -> None:
        cluster = self.create_cluster("--policy", "cadence", has_token=False)
        controller = cluster.start_controller("--target-ranks=2", "--open-admission", "--after-run=rearm")
        for count, agent in enumerate(("flodl-tw", "fdl"), 1):
            hosts = {name: cluster.join(name, "--output", f"{name}.fdl", agent=agent) for name in "ab"}
            for name, host in hosts.items():
                self.assert_trained(host)
                self.assert_saved(host, f"{name}.fdl")
            run = cluster.wait_for_run(phase="waiting")
            self.assertEqual(["done"] * count, [each["phase"] for each in run["previous"]])
        cluster.kill(controller.pid, signal.SIGTERM)
        self.assertEqual(-signal.SIGTERM, controller.wait())

    def test_cpu_program_also_trains_with_nccl_backend(self) -> None:
        cluster = self.create_cluster()
        self.start_controller("--backend=nccl")
        self.assert_trained(cluster.join("a"), cluster.join("b", agent="fdl"))
        self.assert_coordinator(self.assert_run_ends("done"), "exited", 0)

    def test_ranks_save_after_the_relay_exits_under_flodl_launcher(self) -> None:
        cluster = self.create_cluster()
        launcher = cluster.start_launcher(2)
        hosts = {name: cluster.join(name, "--output", f"{name}.fdl", environ=SLOW_SAVE) for name in "ab"}
        for name, host in hosts.items():
            self.assert_trained(host)
            self.assert_saved(host, f"{name}.fdl")
        self.assertEqual(0, launcher.wait())


class RestartTests(ClusterTestCase):
    def test_restart_after_a_killed_rank_resumes_from_the_checkpoint(self) -> None:
        cluster = self.create_cluster("--epochs", "30", "--checkpoint", "saved", "--checkpoint-at", "6")
        controller = self.start_controller("--max-restarts=1")
        hosts = [cluster.join(name, environ={"TRAIN_TEST_STEP_MS": "15"}) for name in "ab"]
        for name in ("saved.fdl", "saved.meta.json"):
            wait_until((cluster.directory / name).exists, name)
        cluster.kill(int(hosts[1].wait_for(FIRST_STEP)["pid"]))

        self.assert_trained(*hosts)
        run = self.assert_run_ends("done")
        self.assertEqual(1, run["restarts"])
        self.assert_coordinator(run, "exited", 0)
        epochs = [int(epoch) for epoch in re.findall(r"\[coordinator\] epoch (\d+) ", controller.output)]
        self.assertEqual((1, 29), (epochs.count(0), epochs[-1]))
        for host in hosts:
            initial_loss, resumed_loss = (float(match["loss"]) for match in re.finditer(FIRST_STEP, host.output))
            self.assertLess(resumed_loss, initial_loss / 20)

    def test_restart_replaces_a_killed_coordinator(self) -> None:
        cluster = self.create_cluster()
        self.start_controller("--max-restarts=1")
        hosts = self.start_slow_training("flodl-tw", "flodl-tw")
        cluster.kill(cluster.get_run()["coordinator"]["pid"])
        self.assert_trained(*hosts)
        run = self.assert_run_ends("done")
        self.assertEqual(1, run["restarts"])
        self.assert_coordinator(run, "exited", 0)
