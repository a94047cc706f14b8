"""A shell script in place of a Python script."""

import sys
import tempfile
import unittest
from pathlib import Path

from flodl_tw.core.errors import TemporaryError
from flodl_tw.launch.script import check_script


class ShellScriptTests(unittest.TestCase):
    def check(self, name, text, program=sys.executable):
        with tempfile.TemporaryDirectory() as directory:
            Path(directory, name).write_text(text)
            check_script([program, "-u", str(Path(directory, name))])

    def test_error_suggests_no_python(self):
        with self.assertRaisesRegex(
            TemporaryError, "if it calls a launcher.*; otherwise, .*--no-python bash .*train.sh"
        ):
            self.check("train.sh", "#!/bin/sh\npython train.py\n")

    def test_other_programs_are_left_to_run(self):
        self.check("train.sh", "print('valid Python')\n")
        self.check("train.py", "syntax of a newer Python\n")
        self.check("train.sh", "python train.py\n", "/bin/sh")
