"""After a kill, TRL's script with its own ``zero3.yaml`` has the weights of an undisturbed ``accelerate launch``."""

import json
import os
import signal
import subprocess
from pathlib import Path

from tests.loopback.agents import BASE
from tests.loopback.process import until
from tests.real.frameworks.cases import ACCELERATE, ENVIRON, FrameworkTestCase
from tests.real.resume import tools
from tests.real.resume.cases import PROGRAMS, list_steps, take_numbers
from tests.real.torch.cases import LONG
from tests.support.full import full_only
from tests.support.ports import free_port
from tools.tuning_env import TRL_EXTENDED

STEPS = 8


class AccelerateTests(FrameworkTestCase):
    environment = TRL_EXTENDED.directory

    def setUp(self):
        super().setUp()
        self.directory = self.create_temp_dir()
        self.environ = ENVIRON | {"HOME": str(self.directory), "TMPDIR": str(self.directory), "CASE": "{}"}
        self.environ |= {"PATH": f"{self.environment / 'bin'}:{BASE['PATH']}", "PYTHON_EXEC": self.python}
        self.environ["TORCHDYNAMO_DISABLE"] = "1"
        tools.create_inputs(self.directory, [self.python], self.environ)

        command = [self.python, ACCELERATE, *self.list_arguments("reference")]
        done = subprocess.run(command, cwd=self.directory, env=self.environ, capture_output=True, timeout=LONG)
        self.assertEqual(done.returncode, 0, done.stderr.decode())
        self.assertEqual(take_numbers(self.directory / "steps"), list_steps(1, STEPS))

    def list_arguments(self, output_dir):
        (config,) = self.environment.glob("lib/*/site-packages/trl/accelerate_configs/zero3.yaml")
        options = [f"--config_file={config}", "--num_processes=2", f"--main_process_port={free_port()}"]
        # Trainer refuses bfloat16 on the stand-in.
        options.append("--mixed_precision=no")
        changes = f"--use_cpu false --optim adamw_torch --max_steps {STEPS} --save_steps 3".split()
        script = [str(PROGRAMS / "trl_with_deepspeed.py"), *tools.TRL.list_arguments(output_dir), *changes]
        return ["launch", *options, *script]

    def launch(self, action, *options):
        environ = self.environ | {"CASE": json.dumps({"faults": [["step", 5, 0, action]]})}
        words = ("--max-restarts=1", "--auto-resume", *options, "accelerate", *self.list_arguments("out"))
        return self.command("launch", *words, environ=environ, cwd=self.directory)

    def assert_undisturbed(self, node):
        self.assertEqual(node.wait(LONG), 0, node.err)
        self.assertEqual(take_numbers(self.directory / "steps"), list_steps(1, 5) + list_steps(4, STEPS), node.err)
        (reference,) = tools.TRL.read_model(self.directory / "reference")
        self.assertEqual(tools.TRL.read_model(self.directory / "out"), [reference])
        self.assertNotEqual(tools.TRL.read_model(self.directory / "out/checkpoint-6"), [reference])

    def test_kill(self):
        self.assert_undisturbed(self.launch("SIGKILL"))

    @full_only
    def test_warm_restart(self):
        node = self.launch("hang", "--warm-restart")
        until(lambda: self.is_preloaded(node, "trl") and any(self.directory.glob("fault-*")), "the fork server", LONG)
        ranks = (pid for pid in node.children() if b"\0RANK=0\0" in Path(f"/proc/{pid}/environ").read_bytes())
        os.kill(next(ranks), signal.SIGKILL)
        self.assert_undisturbed(node)
        self.assertEqual((self.directory / "was-preloaded").read_text(), "True")
