"""Trainer resumes on torch's NCCL process group, with the simulated device of ``tests/real/nccl``.

Unlike with Gloo, the option's tensors are on the device, and a rank whose peer has died stays blocked.
"""

import os

from tests.real.frameworks.cases import ENVIRON, FrameworkTestCase
from tests.real.nccl import library
from tests.real.resume.cases import PROGRAMS, list_steps, take_numbers
from tests.real.torch.cases import LONG
from tests.support.full import full_only

RANKS = 2
STEPS = 12
FAULT_STEP = 7
SAVED_STEP = 5


def read_models(directory):
    return [path.read_text() for path in sorted(directory.glob("model-*"))]


@full_only
class NcclTests(FrameworkTestCase):
    reference = None

    def setUp(self):
        super().setUp()
        self.directory = self.create_temp_dir()
        if NcclTests.reference is None:
            NcclTests.reference = self.train_undisturbed()

    def train(self, directory, options):
        """Start the program in new interpreters, because the device must be loaded before torch."""
        environ = ENVIRON | library.get_environ(directory, devices=RANKS)
        environ["PYTHONPATH"] += os.pathsep + ENVIRON["PYTHONPATH"]
        environ |= {"HOME": str(directory), "PYTHON_EXEC": self.python}
        words = (f"--nproc-per-node={RANKS}", *options.split(), str(PROGRAMS / "unaware_nccl.py"))
        return self.command("launch", *words, environ=environ, cwd=directory, fresh=True)

    def train_undisturbed(self):
        """Return each rank's model after a run without faults or the option."""
        directory = self.create_temp_dir()
        node = self.train(directory, "")
        self.assertEqual(node.wait(LONG), 0, node.err)
        models = read_models(directory)
        # The ranks have different rows, so they agree only if the device has really reduced their gradients.
        self.assertEqual(models, [models[0]] * RANKS)
        return models

    def train_with_fault(self, fault, options=""):
        (self.directory / f"fault-{FAULT_STEP}").write_text(fault)
        return self.train(self.directory, f"--auto-resume {options}")

    def assert_finishes(self, node, steps):
        self.assertEqual(node.wait(LONG), 0, node.err)
        self.assertEqual(take_numbers(self.directory / "steps"), steps, node.err)
        self.assertEqual(read_models(self.directory), self.reference, node.err)

    def assert_resumes_from_the_last_save(self, node):
        self.assert_finishes(node, list_steps(1, FAULT_STEP) + list_steps(SAVED_STEP + 1, STEPS))

    def assert_stop_loses_nothing(self, fault):
        stopped = self.train_with_fault(fault)
        self.assertNotEqual(stopped.wait(LONG), 0, stopped.err)
        self.assertEqual(take_numbers(self.directory / "steps"), list_steps(1, FAULT_STEP), stopped.err)
        self.assertIn(f"/checkpoint-{FAULT_STEP}; exiting because of SIGTERM", stopped.err)
        self.assertNotIn("Traceback", stopped.err)
        self.assertEqual(read_models(self.directory), [])
        resumed = self.train(self.directory, "--auto-resume")
        self.assert_finishes(resumed, list_steps(FAULT_STEP + 1, STEPS))

    def test_kill(self):
        # The test would time out if the restart gave the blocked rank its grace.
        node = self.train_with_fault("kill", f"--max-restarts 1 --stop-grace {2 * LONG}")
        self.assert_resumes_from_the_last_save(node)

    def test_every_rank_ends_a_finished_training_after_the_broadcast(self):
        (self.directory / "out").mkdir()
        (self.directory / "searches").touch()
        self.assert_finishes(self.train(self.directory, ""), list_steps(1, STEPS))
        self.assert_finishes(self.train(self.directory, ""), [])

    def test_hang(self):
        node = self.train_with_fault("hang", "--max-restarts 1 --hang-timeout 20")
        self.assert_resumes_from_the_last_save(node)
        self.assertIn("wait_for_data", node.err)

    def test_stop(self):
        self.assert_stop_loses_nothing("stop-launcher")

    def test_stop_of_one_rank_reaches_the_others(self):
        self.assert_stop_loses_nothing("stop-rank")
