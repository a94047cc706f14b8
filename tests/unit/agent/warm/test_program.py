"""Which programs, modules and variables a fork server accepts."""

from __future__ import annotations

import sys
import tempfile
import unittest
from pathlib import Path

from flodl_tw.agent.rank_site.sitecustomize import DIRECTORY
from flodl_tw.agent.settings import read_agent_settings
from flodl_tw.agent.warm.program import find_program_error, get_server_environ
from flodl_tw.config.reader import OptionReader
from flodl_tw.core.errors import SettingError


def read_preload(options: dict[str, object]) -> tuple[str, ...]:
    reader = OptionReader({"controller": "127.0.0.1", **options}, {})
    return read_agent_settings(reader, [sys.executable, "train.py"])[0].preload


class ProgramTests(unittest.TestCase):
    def test_scripts_and_modules_are_accepted_whatever_their_arguments(self) -> None:
        for text in ("train.py -I", "-um train -S", "-W error -Xdev -OO train.py", "-c pass"):
            self.assertIsNone(find_program_error([sys.executable, *text.split()]), text)

    def test_options_that_skip_sitecustomize_or_read_stdin_are_refused(self) -> None:
        for text in ("-I train.py", "-uEm train", "-X dev -S train.py", "-i train.py", "-", "-W error", ""):
            self.assertIsNotNone(find_program_error([sys.executable, *text.split()]), text)

    def test_wrapper_named_python_is_refused(self) -> None:
        with tempfile.TemporaryDirectory() as directory:
            (path := Path(directory, "python3")).write_text("#!/bin/sh\n")
            self.assertIn("wrapper", find_program_error([str(path), "train.py"]))

    def test_server_gets_neither_the_probe_nor_the_rounds_variables(self) -> None:
        environ = {"PYTHONPATH": f"{DIRECTORY}:lib:", "RANK": "1", "MASTER_PORT": "2", "OMP_NUM_THREADS": "3"}
        self.assertEqual(get_server_environ(environ), {"PYTHONPATH": "lib:", "OMP_NUM_THREADS": "3"})

    def test_preloads_follow_torch_and_their_parents(self) -> None:
        self.assertEqual(read_preload({}), ())
        modules = read_preload({"warm-restart": True, "preload": "a.b, torch,a"})
        self.assertEqual(modules, ("torch", "torch._dynamo", "a", "a.b"))

    def test_preload_needs_module_names_and_warm_restarts(self) -> None:
        with self.assertRaisesRegex(SettingError, "add --warm-restart"):
            read_preload({"preload": "numpy"})
        with self.assertRaisesRegex(SettingError, "expected module names"):
            read_preload({"warm-restart": True, "preload": "scikit-learn"})
