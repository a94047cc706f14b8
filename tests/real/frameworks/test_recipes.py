"""The guides' commands resume programs that do not use Trainer."""

import re
import shutil
import subprocess
import sys
from pathlib import Path

from tests.loopback.agents import BASE
from tests.real.frameworks.cases import PROGRAMS, ExtendedTestCase
from tests.real.torch.cases import LONG
from tests.support.console_blocks import read_recipe


class RecipeTests(ExtendedTestCase):
    def assert_resumes(self, recipe):
        environ = BASE | self.environ | {"PATH": f"{self.environ['PATH']}:{Path(sys.executable).parent}"}
        options = {"cwd": self.directory, "env": environ, "timeout": LONG}
        result = subprocess.run(["sh", "-c", f"exec {recipe}"], capture_output=True, text=True, **options)
        steps = list(map(int, re.findall(r"(?m)^step ([0-9]+)", result.stdout)))
        self.assertEqual((result.returncode, steps), (0, [*range(8), *range(6, 12)]), result.stderr)

    def test_lightning_cli(self):
        shutil.copy(PROGRAMS / "lightning_cli.py", self.directory / "main.py")
        self.assert_resumes(read_recipe("docs/frameworks.md", "--ckpt_path"))

    def test_script_with_a_resume_flag(self):
        shutil.copy(PROGRAMS / "resume_flag.py", self.directory / "train.py")
        (self.directory / "resume.sh").write_text(read_recipe("docs/checkpoints.md", "--init_from"))
        self.assert_resumes(read_recipe("docs/checkpoints.md", "resume.sh"))
