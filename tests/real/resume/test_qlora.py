"""TRL's script with a 4-bit model of bitsandbytes. TRL casts the adapter to bfloat16, and PEFT widens it again."""

import json

from tests.real.resume import tools
from tests.real.resume.cases import PROGRAMS, ResumeTestCase
from tests.real.torch.cases import LONG
from tools.tuning_env import TRL_EXTENDED

QLORA = "--use_peft true --load_in_4bit true --dtype bfloat16 --bf16 true --max_steps 12 --save_steps 3"


class QloraTests(ResumeTestCase):
    environment = TRL_EXTENDED.directory
    preloaded = (*tools.TRL.preloaded, "bitsandbytes")

    def read_columns(self, event):
        rows = [line.split() for line in (self.directory / event).read_text().splitlines()]
        return zip(*rows, strict=True)

    def test_three_resumes_load_exactly_what_was_saved(self):
        faults = [["step", step, 0, "SIGKILL"] for step in (4, 7, 10)]
        environ = self.environ | {"HOME": str(self.directory), "CASE": json.dumps({"faults": faults})}
        environ["PYTHONPATH"] = str(PROGRAMS)
        tools.create_inputs(self.directory, [self.python], environ)
        program = self.program(PROGRAMS / "trl_with_qlora.py", *tools.TRL.list_arguments("out"), *QLORA.split())
        options = ("--auto-resume", "--max-restarts=3", "--restart-backoff=0", "--no-python")
        node = self.command("launch", *options, *program, environ=environ, cwd=self.directory)
        self.assertEqual(node.wait(LONG), 0, node.err)

        steps, dtypes, loaded = self.read_columns("loaded")
        _, _, saved = self.read_columns("saved")
        self.assertEqual(steps, ("0", "3", "6", "9"))
        self.assertEqual(dtypes, ("torch.bfloat16", *["torch.float32"] * 3))
        self.assertEqual(loaded[1:], saved[:3])
        self.assertEqual(len(set(saved)), 4)
