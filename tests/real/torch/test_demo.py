"""The job of ``make demo``."""

from __future__ import annotations

import subprocess
import sys
import unittest

from tests.loopback.forking import ALWAYS_FRESH
from tests.loopback.process import environment
from tests.real.torch.cases import LONG, Newest
from tests.support.repository import ROOT


@unittest.skipUnless(ALWAYS_FRESH, "imports torch six times; run `make torch`")
class DemoTests(Newest):
    def test_demo_names_both_faults_and_learns_the_weights(self) -> None:
        source = (ROOT / "examples" / "train.py").read_text()
        crash, hang = (source.partition(text)[0].count("\n") + 1 for text in ("raise Runtime", "time.sleep"))
        argv, environ = [sys.executable, "-m", "tools.demo"], environment({"PYTHON_EXEC": self.python})
        output = subprocess.check_output(argv, cwd=ROOT, env=environ, stderr=subprocess.STDOUT, text=True, timeout=LONG)
        story = (
            rf"Round 0 has failed.*\nrank 1 .*\n.*train.py:{crash}\b",
            "resuming after step 25",
            rf"Round 1 has failed.*\nrank 0 (.+\n)+.*train.py:{hang}\b",
            "resuming after step 50",
            "learned weights 2.00, -3.00 and bias 1.00",
            "succeeded after .* and 2 restarts",
            "reached +step 100 of 100",
            r"undone .*[0-9]+ steps",
        )
        self.assertRegex(output, r"[\s\S]*".join(story))
        for fact in (f"train.py:{crash} ", f"train.py:{hang} ", "learned weights", "step 25: loss"):
            self.assertEqual(output.count(fact), 1, output)
        self.assertLessEqual(len(output.splitlines()), 75, output)
