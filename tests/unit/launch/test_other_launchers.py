"""No hint leads to a launcher inside a rank."""

import sys
from unittest import TestCase

from flodl_tw.config.reader import OptionReader
from flodl_tw.core.errors import SettingError
from flodl_tw.launch.ranks import build_program
from flodl_tw.launch.script import check_script


class HintTests(TestCase):
    def read_hint(self, line):
        options = OptionReader({}, {"PYTHON_EXEC": sys.executable})
        with self.assertRaises(SettingError) as caught:
            check_script(build_program(options, line.split(), self.fail))
        return caught.exception.way_out

    def test_launchers(self):
        for line, expected in (
            ("torchrun train.py", "flodl-tw launch replaces it"),
            ("deepspeed train.py", "flodl-tw launch replaces it"),
            ("python -u -m torch.distributed.run train.py", "flodl-tw launch replaces it"),
            ("python -m accelerate.commands.launch train.py", "flodl-tw launch accelerate launch"),
            ("accelerate-launch train.py", "flodl-tw launch accelerate launch"),
            ("fabric run train.py", "LT_CLI_USED=1"),
            ("trl sft", "-m trl.scripts.sft"),
        ):
            hint = self.read_hint(line)
            self.assertIn(expected, hint)
            self.assertNotIn("--no-python", hint)

    def test_shell(self):
        self.assertRegex(self.read_hint("sh run.sh"), "if it calls a launcher.*; otherwise, add --no-python")

    def test_hint_does_not_drop_the_rest_of_an_accelerate_command(self):
        self.assertIn("keep the rest", self.read_hint("python train.py"))
        self.assertIn("before flodl-tw", self.read_hint("env NAME=1 accelerate launch train.py"))
