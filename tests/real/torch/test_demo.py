"""The job of ``make demo``."""

from __future__ import annotations

import subprocess
import sys
import unittest

from tests.loopback.forking import ALWAYS_FRESH
from tests.loopback.process import environment
from tests.real.torch.cases import LONG, Newest
from tests.support.repository import ROOT
from tests.support.transcripts import list_own_lines


@unittest.skipUnless(ALWAYS_FRESH, "imports torch six times; run `make torch`")
class DemoTests(Newest):
    def test_demo_names_both_faults_and_learns_the_weights(self) -> None:
        source = (ROOT / "examples" / "train.py").read_text()
        crash, hang = (source.partition(text)[0].count("\n") + 1 for text in ("raise Runtime", "time.sleep"))
        argv, environ = [sys.executable, "-m", "tools.demo"], environment({"PYTHON_EXEC": self.python})
        output = subprocess.check_output(argv, cwd=ROOT, env=environ, stderr=subprocess.STDOUT, text=True, timeout=LONG)
        summary = output.partition("learned weights 2.00, -3.00 and bias 1.00")[2]
        self.assertRegex(summary, rf"round 0: failed.*\n.*rank 1 .*train.py:{crash}\b", output)
        self.assertRegex(summary, rf"round 1: failed.*\n.*rank 0 .*train.py:{hang}\b", output)
        lines = list_own_lines(output)
        for number in (crash, hang):
            # Each of the two hosts prints a location once, when it restarts.
            self.assertEqual(sum(f"train.py:{number} " in line for line in lines if line.startswith(" ")), 2, output)
        for text in ("restarting 2 ranks (restart 1 of 2)", "restarting 2 ranks (restart 2 of 2)"):
            self.assertEqual(lines.count(text), 2, output)
        self.assertNotIn("has ended", "\n".join(lines))
