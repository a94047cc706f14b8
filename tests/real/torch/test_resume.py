"""Checkpoint recovery in ``examples/ddp.py``."""

from __future__ import annotations

import re

from tests.real.torch.cases import ENVIRON, LONG, Newest
from tests.support.repository import EXAMPLE

SLOW_SAVE = """
import os, runpy, signal, sys, time

def sync_slowly(descriptor):
    os.fsync = sync
    signal.raise_signal(signal.SIGTERM)
    time.sleep(3)

sync, os.fsync = os.fsync, sync_slowly
runpy.run_path(sys.argv.pop(1), run_name="__main__")
"""

BLOCKED_STEP = """
import runpy, signal, sys, time, torch

def block(optimizer):
    signal.raise_signal(signal.SIGINT)
    time.sleep(60)

torch.optim.Adam.step = block
runpy.run_path(sys.argv.pop(1), run_name="__main__")
"""


class ResumeTests(Newest):
    """Two hosts of one rank each, so that an epoch has 32 steps."""

    def train(self, *args: str) -> tuple[list[float], str]:
        """Run the example and return its loss for each epoch, and its output."""
        environ = {**ENVIRON, "TMPDIR": str(self.create_temp_dir())}
        program = self.program(EXAMPLE, *args)
        command = self.command("run", "-n", "2", "--hosts", "2", "--max-restarts", "1", "--", *program, environ=environ)
        self.assertEqual(command.wait(LONG), 0, command.err)
        output = command.out.decode()
        return [float(loss) for loss in re.findall(r"epoch \d: loss (\S+)", output)], output

    def test_resumed_training_matches_uninterrupted_training(self) -> None:
        uninterrupted, output = self.train()
        self.assertNotIn("at step", output)
        resumed, output = self.train("--die-at", "50")
        self.assertIn("at step 40", output)
        self.assertEqual(len(uninterrupted), 5)
        for actual, expected in zip(resumed, uninterrupted, strict=True):
            self.assertAlmostEqual(actual, expected, places=4)

    def test_step_time_limit_does_not_cut_off_a_periodic_save(self) -> None:
        script = self.create_temp_dir() / "slow_save.py"
        script.write_text(SLOW_SAVE)
        run = self.run_world("-n", "2", program=self.program(script, str(EXAMPLE), f"--checkpoint={script.parent}"))
        self.assertEqual(run.wait(LONG), 143, run.err)
        self.assertIn(b"saved step 21 before stopping", run.out)

    def test_step_time_limit_applies_after_sigint(self) -> None:
        script = self.create_temp_dir() / "blocked_step.py"
        script.write_text(BLOCKED_STEP)
        program = self.program(script, str(EXAMPLE), f"--checkpoint={script.parent}", "--max-step-secs=0.1")
        run = self.run_world("-n", "1", program=program)
        self.assertEqual(run.wait(LONG), 143, run.err)
        self.assertIn("exiting without saving", run.err)
