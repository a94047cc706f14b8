"""The stacks and logs commands against a real controller and agent."""

import sys

from tests.loopback.agents import AgentTestCase

PROGRAM = """
import os, sys, time
rank, number = os.environ["RANK"], os.environ["TORCHELASTIC_RESTART_COUNT"]
def load_batch():
    print(f"rank {rank} round {number} \\x1b[2J", flush=True)
    while rank != "1" or not os.path.exists(f"{sys.argv[1]}/{number}"):
        time.sleep(0.05)
    sys.exit(f"failure {number}")
load_batch()
"""


class InspectionTests(AgentTestCase):
    def test_stacks_and_logs_across_a_restart_and_a_failure(self):
        controller = self.start("--min-rank-start=2", "--target-ranks=2", "--max-restarts=1", "--after-run=hold")
        address, directory = f"127.0.0.1:{controller.port}", self.create_temp_dir()
        agent = self.join(controller.port, "a", "--nproc", "2", program=(sys.executable, "-c", PROGRAM, str(directory)))

        def run(*argv):
            command = self.command(*argv, address)
            self.assertEqual(command.wait(), 0, command.err)
            return command.out.decode()

        agent.wait_for_output(b"rank 0 round 0")
        follower = self.command("logs", address, "--rank=1", "--follow")
        follower.wait_for_output(b"rank 1 round 0")
        self.assertRegex(run("stacks"), r"(?s)in <module>.*<string>:\d+ in load_batch")
        (directory / "0").touch()
        agent.wait_for_output(b"rank 0 round 1")
        follower.wait_for_output(b"rank 1 round 1")
        self.assertEqual(run("logs", "--rank=0"), "rank 0 round 0 \\x1b[2J\nrank 0 round 1 \\x1b[2J\n")
        (directory / "1").touch()
        self.assertEqual((agent.wait(), follower.wait()), (1, 0))
        self.assertRegex(follower.err, r"rank 1 on a, round 0:\n.*rank 1 on a, (failed )?round 1:\n")
        self.assertEqual(follower.out, b"rank 1 round 0 \\x1b[2J\nfailure 0\nrank 1 round 1 \\x1b[2J\nfailure 1\n")
        self.assertEqual(run("logs", "--rank=0"), "rank 0 round 0 \\x1b[2J\nrank 0 round 1 \\x1b[2J\n")
