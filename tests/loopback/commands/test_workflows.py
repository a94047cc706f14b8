"""Commands in the order in which a user would run them."""

import json

from tests.loopback.agents import SH, AgentTestCase
from tests.loopback.process import LOOPBACK, until
from tests.support.ports import free_port

RANK = (*SH, "echo round $TORCHELASTIC_RESTART_COUNT; [ $TORCHELASTIC_RESTART_COUNT = 1 ] || exec sleep 600")
"""Runs until it is stopped in round 0, and succeeds in round 1."""


class WorkflowTests(AgentTestCase):
    def setUp(self):
        self.home = self.create_temp_dir()

    def invoke(self, *argv, status=0):
        """Run a command, check its exit status, and return its output."""
        command = self.command(*argv, environ={"HOME": str(self.home)})
        self.assertEqual(command.wait(), status, command.err)
        return command.out.decode()

    def test_token_join_start_restart_and_runs(self):
        self.invoke("token", f"{self.home}/token")
        token = f"--token-file={self.home}/token"
        controller = self.start(token, "--start=manual", "--max-restarts=1", "--after-run=hold", port=free_port())
        address = f"{LOOPBACK}:{controller.port}"
        agent = self.join(controller.port, "gpu-a", token, program=RANK)
        controller.wait_for_state(phase="staging", joined_ranks=1)
        self.invoke("start", address, token)
        agent.wait_for_output(b"round 0")
        self.invoke("restart", address, token)
        self.assertEqual(agent.wait(), 0, agent.err)
        self.assertIn(b"round 1", agent.out)
        until(lambda: self.invoke("runs", address).endswith(" succeeded\n"), "the result in the history")

    def test_run_jobs_and_report(self):
        output = self.invoke("run", "-n", "2", "--", *SH, "echo rank $RANK of $WORLD_SIZE")
        self.assertCountEqual([line.partition("] ")[2] for line in output.splitlines()], ["rank 0 of 2", "rank 1 of 2"])
        report = json.loads(self.invoke("report", "--json"))
        self.assertEqual((report["result"], report["world_size"]), ("done", 2))
        self.assertRegex(self.invoke("jobs"), rf"\n{report['job_id']} .* succeeded")

    def test_replay_accepts_a_controllers_log_and_finds_a_changed_decision(self):
        log = self.home / "events"
        controller = self.start("--target-ranks=1", f"--event-log={log}")
        self.assertEqual((self.join(controller.port, "gpu-a").wait(), controller.wait()), (0, 0))
        self.assertEqual(self.invoke("replay", str(log)), "1 decision replayed: none changed\n")
        (decision,) = (event for event in map(json.loads, log.read_text().splitlines()) if event.get("judged"))
        log.write_text(json.dumps(decision | {"event": "run-ended"}))
        self.assertRegex(
            self.invoke("replay", str(log), status=1), r"\Aline 1, .*failed.*now formed.*\n.*1 changed\n\Z"
        )
