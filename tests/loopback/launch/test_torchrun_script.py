"""The ``torchrun`` script of the frameworks guide, through which other tools start ``launch``."""

import os
import re
import subprocess
import sys
import tempfile
import unittest
from pathlib import Path

from tests.loopback.process import WAIT
from tests.support.repository import ROOT

RANK = """
import os, sys
if os.environ["TORCHELASTIC_RESTART_COUNT"] == "0":
    sys.exit(1)
print(sys.argv[1:])
sys.exit(3)
"""


class TorchrunScriptTests(unittest.TestCase):
    def test_arguments_variables_and_status_pass_through(self):
        (text,) = re.findall(r"```sh\n(#!/bin/sh\n.*\n)```", (ROOT / "docs/frameworks.md").read_text())
        with tempfile.TemporaryDirectory() as directory:
            Path(directory, "train.py").write_text(RANK)
            Path(directory, "torchrun").write_text(text)
            Path(directory, "torchrun").chmod(0o755)
            path = os.pathsep.join((directory, os.path.dirname(sys.executable), os.environ["PATH"]))
            result = subprocess.run(
                ["torchrun", "--nnodes", "1", "--nproc_per_node", "1", "train.py", "a b", "", "--help"],
                cwd=directory,
                env={"PATH": path, "HOME": directory, "FLODL_TW_MAX_RESTARTS": "1"},
                capture_output=True,
                text=True,
                timeout=WAIT,
                check=False,
            )
        self.assertEqual((result.returncode, result.stdout), (3, "['a b', '', '--help']\n"), result.stderr)
