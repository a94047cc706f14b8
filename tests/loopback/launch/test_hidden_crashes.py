"""Wrapper scripts that exit with 0 after their program has crashed."""

import sys

from tests.loopback.agents import SH, AgentTestCase

PROGRAM = """
import os, sys, types
if "local" not in sys.argv:
    sys.modules["torch.distributed.distributed_c10d"] = types.SimpleNamespace(_backend="gloo")
if "fork" in sys.argv:
    if not os.fork():
        raise ValueError("only the child")
    os.wait()
if "abrupt" in sys.argv:
    os._exit(0)
if "crash" in sys.argv:
    raise KeyError("no such split")

def run_like_hydra(code):
    try:
        raise KeyError("no such key")
    except KeyError:
        sys.exit(code)

if "hydra" in sys.argv:
    run_like_hydra(1)
if "requeue" in sys.argv:
    run_like_hydra(42)
if "retries" in sys.argv:
    try:
        run_like_hydra(1)
    except SystemExit as error:
        kept = error
if "overrules" in sys.argv:
    try:
        run_like_hydra(1)
    finally:
        sys.exit(0)
"""


class HiddenCrashTests(AgentTestCase):
    def start(self, script):
        directory = self.create_temp_dir()
        (directory / "train.py").write_text(PROGRAM)
        script = f'train() {{ "$0" train.py "$@" 2>/dev/null; }}; {script}'
        return self.command("launch", "--no-python", *SH, script, sys.executable, cwd=directory)

    def test_rank_fails_if_its_only_distributed_program_crashed(self):
        job = self.start("train local; train crash | cat; train local")
        self.assertEqual(job.wait(), 1, job.err)
        self.assertIn("KeyError: 'no such split' (the rank's wrapper script exited with 0", job.cause)

    def test_exit_with_1_while_handling_an_exception_is_a_crash(self):
        job = self.start("train hydra | cat")
        self.assertEqual(job.wait(), 1, job.err)
        self.assertIn("KeyError: 'no such key' (the rank's wrapper script exited with 0", job.cause)

    def test_exit_that_does_not_end_the_program_with_1_is_no_crash(self):
        for job in [self.start(f"train {case} | cat") for case in ("requeue", "retries", "overrules")]:
            self.assertEqual(job.wait(), 0, job.err)

    def test_wrapper_keeps_its_status_if_the_training_may_have_finished(self):
        scripts = ("train crash || train", "train crash || train abrupt", "train fork; train crash; true")
        for job in list(map(self.start, scripts)):
            self.assertEqual(job.wait(), 0, job.err)
