"""A second job of the same user that waits for the first one's port."""

from __future__ import annotations

import signal

from tests.loopback.agents import SH, AgentTestCase, Command
from tests.support.ports import free_port


class QueuedJobTests(AgentTestCase):
    def setUp(self) -> None:
        self.port = free_port()
        self.done = self.create_temp_dir() / "done"

    def start_node(self, nnodes: int, rate: str) -> Command:
        options = f"--rdzv-endpoint 127.0.0.1:{self.port} --nnodes {nnodes} --max-restarts 1 --no-python"
        script = f"echo {rate}; until [ -e {self.done} ]; do sleep 0.1; done"
        return self.command("launch", *options.split(), *SH, script)

    def test_queued_job_leaves_a_lost_place_to_the_replacement_and_runs_afterward(self) -> None:
        owner = self.start_node(2, "0.1")
        owner.wait_for_log("started the controller")
        lost = self.start_node(2, "0.1")
        owner.wait_for_log("the world has formed")
        queued = [self.start_node(2, "0.001") for _ in range(2)]
        for node in queued:
            node.wait_for_log("other arguments; waiting")

        lost.send_signal(signal.SIGTERM)
        lost.wait()
        replacement = self.start_node(2, "0.10")
        replacement.wait_for_log("the world has formed")
        self.done.touch()

        results = [(node.wait(), node.out) for node in (replacement, *queued)]
        self.assertEqual(results, [(0, b"0.10\n"), (0, b"0.001\n"), (0, b"0.001\n")])
        self.assertEqual(owner.wait(), 0)

    def test_queued_job_runs_after_the_first_is_stopped(self) -> None:
        first = self.start_node(1, "0.1")
        first.wait_for_log("the world has formed")
        queued = self.start_node(1, "0.001")
        queued.wait_for_log("is full; waiting")
        first.send_signal(signal.SIGTERM)
        self.assertEqual(first.wait(), 143)
        self.done.touch()
        self.assertEqual((queued.wait(), queued.out), (0, b"0.001\n"))
