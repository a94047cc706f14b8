"""The training examples lose no step to a planned stop, and resume after a crash during a save."""

import json
import re
import signal

from tests.loopback.process import until
from tests.real.frameworks.cases import ENVIRON, FrameworkTestCase
from tests.real.torch.cases import LONG
from tests.support.full import full_only
from tests.support.ports import free_port
from tests.support.repository import ROOT

# Trainer's epochs have 16 steps, and every example saves after 20.
PLAN = (("pause", 7), ("pause", 16), ("pause", 20), ("pause", 27), ("crash", 40), ("pause", 45))
CRASH_ROUND = 4
STEPS = 50


def find_reports(nodes, **fields):
    reports = [json.loads(text) for node in nodes for text in re.findall(rb"REPORT (.*})\n", node.out)]
    return [report for report in reports if fields.items() <= report.items()]


class ExampleTests(FrameworkTestCase):
    def start_node(self, options, plan=()):
        example = (str(ROOT / "examples" / self.example[0]), *self.example[1:], f"--checkpoint={self.directory}")
        program = self.program("observed.py", json.dumps(plan), *example)
        environ = ENVIRON | {"HOME": str(self.directory), "TMPDIR": str(self.create_temp_dir())}
        return self.command("launch", *options.split(), "--no-python", *program, environ=environ)

    def train_to_the_end(self):
        node = self.start_node("--standalone")
        self.assertEqual(node.wait(LONG), 0, node.err)
        return find_reports([node], event="step")

    def train_through_stops(self, *example):
        """Take one job through PLAN, check its steps, and return the reports of those that count."""
        self.example, self.directory = example, self.create_temp_dir()
        endpoint, nodes = f"127.0.0.1:{free_port()}", []
        # The crash needs the only restart, so the job fails if a planned stop counts as a failure.
        options = f"--nnodes 1:2 --rdzv-endpoint {endpoint} --rdzv-conf last_call_timeout=1 --stop-grace 100"
        options += " --max-restarts 1 --max-preemptions 2"

        def add_node():
            nodes.append(self.start_node(f"{options} --host node{len(nodes)}", PLAN))

        def wait_for_pause(number, size):
            def is_paused():
                self.assertIsNone(nodes[0].process.poll(), nodes[0].err)
                return len(find_reports(nodes, event="pause", round=number, size=size)) == size

            until(is_paused, f"round {number}", LONG / 4)

        add_node()
        wait_for_pause(0, size=1)
        add_node()
        wait_for_pause(1, size=2)
        restart = self.command("restart", endpoint, environ={"HOME": str(self.directory)})
        self.assertEqual(restart.wait(), 0, restart.err)
        wait_for_pause(2, size=2)
        nodes[1].send_signal(signal.SIGTERM)
        wait_for_pause(3, size=1)
        add_node()
        wait_for_pause(5, size=2)
        nodes[0].send_signal(signal.SIGTERM)  # This node has the controller, so the job must be launched again.
        self.assertNotIn(0, [node.wait() for node in nodes])
        self.assertIn("SIGXFSZ", nodes[0].err)

        reports = find_reports(nodes[:1], event="step")
        kept = [report for report in reports if report["round"] != CRASH_ROUND] + self.train_to_the_end()
        self.assertEqual([report["step"] for report in kept], list(range(1, len(kept) + 1)))
        self.assertGreaterEqual(len(kept), STEPS)
        last_steps = {report["round"]: report["step"] for report in reports}
        paused = {number: step for number, (action, step) in enumerate(PLAN) if action == "pause"}
        self.assertEqual({number: last_steps[number] for number in paused}, paused, "a round stopped late")
        return kept

    def assert_matches_undisturbed_training(self, name):
        reports = self.train_through_stops(name, f"--steps={STEPS}")
        self.assertEqual(self.train_to_the_end(), [], "a finished job trained again")
        self.assertEqual(list(self.directory.glob(f"*{STEPS + 1}")), [])
        self.directory = self.create_temp_dir()
        # A step's gradient depends on both its batch and the weights.
        for actual, expected in zip(reports, self.train_to_the_end(), strict=True):
            self.assertAlmostEqual(actual["gradient"] / expected["gradient"], 1, places=3, msg=actual)

    def interrupt(self, action, step):
        """Send SIGINT to the launcher of two ranks during a step, and return it once it has exited."""
        node = self.start_node("--standalone --nproc-per-node 2 --stop-grace 100", [(action, step)])

        def is_paused():
            self.assertIsNone(node.process.poll(), node.err)
            return len(find_reports([node], event="pause")) == 2

        until(is_paused, f"step {step}", LONG / 4)
        node.send_signal(signal.SIGINT)
        self.assertIn(node.wait(LONG), (130, -signal.SIGINT), node.err)
        return node

    def assert_saves_on_sigint(self, *example):
        """Check that SIGINT saves the current step, and that the error of a failed save ends the rank."""
        self.example = example
        self.directory = self.create_temp_dir()
        saved = self.interrupt("interrupt", 7)
        self.assertEqual([report["status"] for report in find_reports([saved], event="exit")], [143, 143], saved.err)
        failed = self.interrupt("fill-disk", 9)
        self.assertEqual([report["step"] for report in find_reports([failed], event="step", rank=0)], [8, 9])
        self.assertEqual(find_reports([failed], event="exit", rank=0), [])
        self.assertIn("File too large", failed.err)

    def test_ddp(self):
        reports = self.train_through_stops("ddp.py", "--max-step-secs=100")
        # Its global batch grows with the world, so count the samples of its five epochs instead.
        self.assertEqual(sum(32 * report["size"] for report in reports), 5 * 2048)
        self.assertEqual(self.train_to_the_end(), [], "the last step was not saved")

    def test_minimal_ddp(self):
        self.assert_matches_undisturbed_training("ddp_minimal.py")

    def test_fsdp2(self):
        self.assert_matches_undisturbed_training("fsdp2.py")

    def test_trainer(self):
        self.assert_matches_undisturbed_training("hf_trainer.py")

    def test_lightning(self):
        self.assert_matches_undisturbed_training("lightning_trainer.py")

    def test_ddp_saves_on_sigint(self):
        self.assert_saves_on_sigint("ddp.py", "--max-step-secs=100", "--workers=1")

    @full_only
    def test_minimal_ddp_saves_on_sigint(self):
        self.assert_saves_on_sigint("ddp_minimal.py")

    @full_only
    def test_fsdp2_saves_on_sigint(self):
        self.assert_saves_on_sigint("fsdp2.py")

    @full_only
    def test_trainer_saves_on_sigint(self):
        self.assert_saves_on_sigint("hf_trainer.py")

    @full_only
    def test_lightning_saves_on_sigint(self):
        self.assert_saves_on_sigint("lightning_trainer.py")
