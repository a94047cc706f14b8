"""TRL's script with a 4-bit model of bitsandbytes. TRL casts the adapter to bfloat16, which PEFT would widen."""

import json

from tests.real.resume import tools
from tests.real.resume.cases import PROGRAMS, ResumeTestCase, kill_after
from tests.real.torch.cases import LONG
from tools.tuning_env import TRL_EXTENDED

QLORA = "--use_peft true --load_in_4bit true --dtype bfloat16 --bf16 true --max_steps 12 --save_steps 3"


class QloraTests(ResumeTestCase):
    environment = TRL_EXTENDED.directory
    preloaded = (*tools.TRL.preloaded, "bitsandbytes")

    def read_columns(self, event):
        rows = [line.split() for line in (self.directory / event).read_text().splitlines()]
        return zip(*rows, strict=True)

    def train(self, options, output_dir, steps):
        case = {"faults": kill_after(*steps)}
        arguments = (*tools.TRL.list_arguments(output_dir), *QLORA.split())
        words = (*options.split(), "--no-python", *self.program(PROGRAMS / "trl_with_qlora.py", *arguments))
        node = self.command("launch", *words, environ=self.environ | {"CASE": json.dumps(case)}, cwd=self.directory)
        self.assertEqual(node.wait(LONG), 0, node.err)
        return tools.TRL.read_model(self.directory / output_dir)

    def test_three_resumes_give_the_undisturbed_adapter(self):
        self.environ = self.environ | {"HOME": str(self.directory), "PYTHONPATH": str(PROGRAMS)}
        tools.create_inputs(self.directory, [self.python], self.environ)
        model = self.train("--auto-resume --max-restarts=3 --restart-backoff=0", "out", (4, 7, 10))

        steps, dtypes, loaded = self.read_columns("loaded")
        _, _, saved = self.read_columns("saved")
        self.assertEqual(steps, ("0", "3", "6", "9"))
        self.assertEqual(dtypes, ("torch.bfloat16",) * 4)
        self.assertEqual(loaded[1:], saved[:3])
        self.assertEqual(len(set(saved)), 4)
        self.assertEqual((model, len(model)), (self.train("", "reference", ()), 1))
