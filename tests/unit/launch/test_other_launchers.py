"""No hint leads to a launcher inside a rank, and a job that has one gets a warning."""

import sys
from unittest import TestCase

from flodl_tw.config.reader import OptionReader
from flodl_tw.core.errors import SettingError
from flodl_tw.launch.other_launchers import check_nested_launcher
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


class WarningTests(TestCase):
    def test_launcher_is_named(self):
        for line, name in (
            ("torch.distributed.run train.py", "torch.distributed.run"),
            ("/env/bin/torchrun train.py", "torchrun"),
            ("python3 -u -m torch.distributed.launch train.py", "torch.distributed.launch"),
            ("env NAME=1 python /env/bin/deepspeed train.py", "deepspeed"),
            ("env accelerate launch train.py", "accelerate"),
        ):
            (warning,) = check_nested_launcher(line.split())
            self.assertRegex(warning, f"^{name} is a launcher too.*flodl-tw launch")

    def test_other_programs_get_no_warning(self):
        for line in (
            "deepspeed.py",
            "trl.scripts.sft",
            "python train.py -m torchrun",
            "accelerate env",
            "env",
            "python",
        ):
            self.assertEqual(check_nested_launcher(line.split()), [], line)
