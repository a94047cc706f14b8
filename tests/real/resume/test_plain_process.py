"""After a kill, TRL's script in one plain process has the weights of an undisturbed ``accelerate launch``."""

import json
import os
import signal
import subprocess
from pathlib import Path

from tests.loopback.agents import BASE
from tests.loopback.process import until
from tests.real.frameworks.cases import ACCELERATE, ENVIRON, FrameworkTestCase
from tests.real.resume import tools
from tests.real.resume.cases import list_steps, take_numbers
from tests.real.torch.cases import LONG
from tests.support.full import full_only

SITE = Path(__file__).parent / "site"


def list_arguments(output_dir):
    arguments = " ".join(tools.TRL.list_arguments(output_dir)).replace("--ddp_backend gloo", "")
    return ["launch", "--num_processes=1", "-m", tools.TRL.module, *arguments.split()]


class PlainProcessTests(FrameworkTestCase):
    environment = tools.TRL.environment.directory

    def setUp(self):
        super().setUp()
        self.directory = self.create_temp_dir()
        self.environ = BASE | ENVIRON | {"HOME": str(self.directory), "PYTHON_EXEC": self.python}
        self.environ["PYTHONPATH"] = str(SITE)
        tools.create_inputs(self.directory, [self.python], self.environ)

        command = [self.python, ACCELERATE, *list_arguments("reference")]
        done = subprocess.run(command, cwd=self.directory, env=self.environ, capture_output=True, timeout=LONG)
        self.assertEqual(done.returncode, 0, done.stderr.decode())
        self.assertEqual(take_numbers(self.directory / "steps"), list_steps(1, tools.STEPS))

    def launch(self, options, *held_steps):
        for step in held_steps:
            (self.directory / f"hold-{step}").touch()
        words = ("--max-restarts=2", "--auto-resume", *options.split(), "accelerate", *list_arguments("out"))
        return self.command("launch", *words, environ=self.environ, cwd=self.directory)

    def wait_for_rank(self):
        return int(self.wait_for_file(self.directory / "held-0", LONG))

    def kill_at(self, step):
        os.kill(self.wait_for_rank(), signal.SIGKILL)
        (self.directory / "held-0").unlink()
        (self.directory / f"hold-{step}").unlink()

    def ask(self, *argv):
        command = self.command(*argv, environ={"HOME": str(self.directory)})
        self.assertEqual(command.wait(LONG), 0, command.err)
        return command.out.decode()

    def assert_undisturbed(self, node, steps):
        self.assertEqual(node.wait(LONG), 0, node.err)
        self.assertEqual(take_numbers(self.directory / "steps"), steps, node.err)
        (reference,) = tools.TRL.read_model(self.directory / "reference")
        self.assertEqual(tools.TRL.read_model(self.directory / "out"), [reference])
        self.assertNotEqual(tools.TRL.read_model(self.directory / "out/checkpoint-50"), [reference])

    def test_kill_after_both_hang_timeouts(self):
        node = self.launch("--hang-timeout 3 --hang-startup-timeout 4", 25)
        self.wait_for_rank()
        selection = f"--job={json.loads(self.ask('report', '--json'))['job_id']}"
        until(lambda: "step 24 of" in self.ask("status", selection), "the step in the status", LONG)
        node.wait_for_log("no rank has a process group", LONG)
        self.assertIn("sft.py", self.ask("stacks", selection))
        self.assertIn("'loss'", self.ask("logs", selection))

        self.kill_at(25)
        self.assert_undisturbed(node, list_steps(1, 25) + list_steps(21, tools.STEPS))

    @full_only
    def test_short_warm_round_is_followed_by_a_cold_one(self):
        node = self.launch("--warm-restart", 25, 37)
        self.wait_for_rank()
        until(lambda: self.is_preloaded(node, "trl"), "the fork server", LONG)
        self.kill_at(25)
        self.kill_at(37)
        self.assert_undisturbed(node, list_steps(1, 25) + list_steps(21, 37) + list_steps(31, tools.STEPS))
        self.assertRegex(node.err, "(?s)warm start: .*cold start: the last warm round")
