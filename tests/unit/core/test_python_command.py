"""Parsing of Python command lines. tests/loopback/agent/test_python_command.py compares it with the interpreter."""

import unittest

from flodl_tw.core.python_command import PythonCommand, is_python


class PythonCommandTests(unittest.TestCase):
    def test_options_end_at_the_program(self):
        for line, expected in {
            "train.py -m other": PythonCommand(script="train.py"),
            "-mtrain --api-key X": PythonCommand(module="train"),
            "-uOOm train -S": PythonCommand(("-u", "-O", "-O"), module="train"),
            "-uc pass train.py": PythonCommand(("-u",), code="pass"),
            "-uWignore::mod -X -c train.py": PythonCommand(("-u", "-W", "-X"), script="train.py"),
            "--check-hash-based-pycs never train.py": PythonCommand(("--check-hash-based-pycs",), script="train.py"),
            "-I -- -m train": PythonCommand(("-I",), script="-m"),
        }.items():
            self.assertEqual(PythonCommand.parse(line.split()), expected, line)
            self.assertTrue(expected.has_program)

    def test_no_program(self):
        for line in ("", "- a.py", "-- - a.py", "--", "-W a.py", "-m", "-c", "-uV a.py", "--api-key X", "-Z a.py"):
            self.assertFalse(PythonCommand.parse(line.split()).has_program, line)

    def test_interpreter_names(self):
        self.assertTrue(all(map(is_python, ("python", "/usr/bin/python3.11", "bin/python3.14t"))))
        self.assertFalse(any(map(is_python, ("ipython", "python/train", "python3-config"))))
