"""The base class for tests that run the real flodl program."""

from __future__ import annotations

import json
import os
import unittest
from typing import Any

from tests.real.flodl.cluster import ADDRESS, FDL, Cluster, parse_weights
from tests.support.network import Process, wait_until

WEIGHTS = (2.0, -3.0, 0.5, 1.0)
FIRST_STEP = r"first step at \S+ pid (?P<pid>\d+) loss (?P<loss>\S+)\n"
# A long poll expires after 20 s. The polls overlap so that one is always waiting when the controller exits.
POLL_RUN = 'for i in $(seq 30); do curl -sf -o poll-$i "$1" && mv poll-$i poll-$i.json & sleep 10; done'


class ClusterTestCase(unittest.TestCase):
    def setUp(self) -> None:
        if not os.environ.get("FLODL_TESTS"):
            self.skipTest("run `make flodl`, or set FLODL_TESTS=1 after `make flodl-build`")

    def create_cluster(self, *args: str, has_token: bool = True) -> Cluster:
        self.cluster = self.enterContext(Cluster(*args, has_token=has_token))
        # pytest shows this output only if the test fails.
        self.addCleanup(lambda: print(self.cluster.format_logs()))
        return self.cluster

    def start_controller(self, *options: str, ranks: int | None = 2, **kwargs: Any) -> Process:
        """Start the controller, with a long poll that receives the last ``/run.json`` before it exits."""
        target = [f"--target-ranks={ranks}"] if ranks else []
        self.controller = self.cluster.start_controller(*target, *options, **kwargs)
        url = f"http://{ADDRESS}/run.json?wait={self.cluster.get_run()['run_id']}"
        self.cluster.spawn("sh", "-c", POLL_RUN, "sh", url)
        return self.controller

    def start_slow_training(self, *agents: str) -> list[Process]:
        """Join one host for each agent and wait for its first step. Training runs at full speed after a restart."""
        environ = {"TRAIN_TEST_STEP_MS": "100"}
        hosts = [self.cluster.join(f"host{index}", agent=agent, environ=environ) for index, agent in enumerate(agents)]
        for host in hosts:
            host.wait_for(FIRST_STEP)
        return hosts

    def assert_run_ends(self, phase: str) -> dict[str, Any]:
        """Check the final phase and the controller's exit status, and return the last ``/run.json``."""
        self.assertEqual({"done": 0, "failed": 1}[phase], self.controller.wait())
        self.assertNotIn("Traceback", self.controller.output)
        run = wait_until(self._read_final_run, "the last run.json")
        self.assertEqual(phase, run["phase"])
        return run

    def _read_final_run(self) -> dict[str, Any] | None:
        runs = (json.loads(path.read_bytes()) for path in self.cluster.directory.glob("poll-*.json"))
        return next((run for run in runs if run["phase"] in ("done", "failed")), None)

    def assert_coordinator(self, run: dict[str, Any], state: str, exit_code: int | None) -> None:
        self.assertEqual((state, exit_code), (run["coordinator"]["state"], run["coordinator"]["exit_code"]))

    def assert_aborted(self, *hosts: Process) -> None:
        """Check that each agent exits with 1. fdl exits with 0 if its ranks end, even by failing, before the Abort."""
        for host in hosts:
            self.assertIn(host.wait(), (0, 1) if str(FDL) in host.popen.args else (1,))

    def assert_trained(self, *hosts: Process, ranks: int = 1, status: int = 0) -> None:
        """Check each agent's exit status, and that its ranks of the last round learned the weights."""
        for host in hosts:
            self.assertEqual(status, host.wait())
            learned = parse_weights(host)[-ranks:]
            self.assertEqual(ranks, len(learned))
            for weights in learned:
                for expected, actual in zip(WEIGHTS, weights, strict=True):
                    self.assertAlmostEqual(expected, actual, delta=0.1)
