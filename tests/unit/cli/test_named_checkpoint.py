"""The warning about a checkpoint on the command line."""

import tempfile
from pathlib import Path
from unittest import TestCase

from flodl_tw.cli.start.named_checkpoint import check_named_checkpoint
from flodl_tw.config.reader import OptionReader

FLAG = "--resume_from_checkpoint"


class NamedCheckpointTests(TestCase):
    def setUp(self):
        self.path = self.enterContext(tempfile.TemporaryDirectory())

    def check(self, *arguments, **environ):
        options = OptionReader({}, {"FLODL_TW_AUTO_RESUME": "1"} | environ)
        return check_named_checkpoint(options, ["train.py", *arguments])

    def test_each_spelling_gets_one_warning(self):
        for arguments in ([FLAG, self.path], [f"{FLAG}={self.path}"] * 2, ["--resume-from-checkpoint", self.path]):
            (warning,) = self.check(*arguments)
            self.assertIn(f"rewinds to {self.path},", warning)

    def test_value_that_is_no_fixed_checkpoint(self):
        Path(self.path, "latest").mkdir()
        for value in ("True", "latest", f"{self.path}/latest/", f"{self.path}/missing", ""):
            self.assertEqual(self.check(FLAG, self.path, FLAG, value), [], value)
        self.assertEqual(self.check(FLAG), [])
        self.assertEqual(self.check("-c", f"python train.py {FLAG} $(ls -d {self.path}/*)"), [])

    def test_directory_in_which_the_program_searches(self):
        Path(self.path, "run[1]", "checkpoint-2").mkdir(parents=True)
        self.assertEqual(self.check(FLAG, f"{self.path}/run[1]"), [])

    def test_only_the_first_task_with_the_option_warns(self):
        self.assertEqual(self.check(FLAG, self.path, FLODL_TW_AUTO_RESUME="0"), [])
        self.assertEqual(self.check(FLAG, self.path, SLURM_PROCID="1"), [])
