"""Whether Slurm's step variables describe a process, decided on a fake /proc."""

import tempfile
import unittest
from pathlib import Path
from unittest.mock import patch

from flodl_tw.launch.slurm import read_slurm_ids
from flodl_tw.launch.slurm_task import is_interactive, is_step_hidden, is_step_stale

STEP = {"SLURM_JOB_ID": "41", "SLURM_STEP_ID": "1", "SLURM_TASK_PID": "20"}
PTY = STEP | {"SLURM_PTY_PORT": "40000"}
TERMINAL = "/dev/pts/1"


class TaskTests(unittest.TestCase):
    def setUp(self):
        directory = tempfile.TemporaryDirectory()
        self.addCleanup(directory.cleanup)
        self.proc = Path(directory.name)
        patcher = patch("flodl_tw.util.proc.ROOT", str(self.proc))
        patcher.start()
        self.addCleanup(patcher.stop)
        (self.proc / "self").symlink_to("30")
        self.add(30, 20, ["python", "flodl-tw", "launch"], group=20)

    def add(self, pid, parent, argv, *, group=None, session=None, stdin="pipe:[1]", terminal=0, environ=STEP):
        path = self.proc / str(pid)
        (path / "fd").mkdir(parents=True, exist_ok=True)
        (path / "stat").write_text(f"{pid} (a) b) S {parent} {group or pid} {session or pid} {terminal} 0")
        (path / "cmdline").write_text("".join(f"{argument}\0" for argument in argv))
        (path / "environ").write_text("".join(f"{name}={value}\0" for name, value in environ.items()))
        (path / "fd/0").unlink(missing_ok=True)
        (path / "fd/0").symlink_to(stdin)

    def test_wrapper_script_is_a_task(self):
        self.add(10, 1, ["-bash"], stdin=TERMINAL)
        for stdin in ("pipe:[1]", TERMINAL):
            self.add(20, 10, ["bash", "wrapper.sh"], stdin=stdin)
            self.assertEqual((is_interactive(PTY), is_step_stale(PTY)), (False, False), stdin)

    def test_shell_is_interactive_without_a_pty_step(self):
        self.add(25, 1, ["-bash"], stdin=TERMINAL)
        self.add(30, 25, ["python", "flodl-tw", "launch"])
        self.assertTrue(is_interactive(STEP))

    def test_detached_command_is_interactive_only_if_the_task_has_the_terminal(self):
        self.add(30, 1, ["python", "flodl-tw", "launch"], terminal=34817)
        for stdin, expected in ((TERMINAL, True), ("pipe:[1]", False)):
            self.add(20, 10, ["bash"], stdin=stdin)
            self.assertEqual(is_interactive(PTY), expected)

    def test_container_is_interactive_if_it_has_the_terminal_of_a_pty_step(self):
        for environ, terminal, expected in ((PTY, 34817, True), (PTY, 0, False), (STEP, 34817, False)):
            self.add(30, 0, ["python", "flodl-tw", "launch"], terminal=terminal)
            self.assertEqual(is_interactive(environ), expected)

    def test_notebook_is_interactive_unless_it_ran_srun(self):
        kernel = STEP | {"JPY_SESSION_NAME": "train.ipynb"}
        for environ, expected in ((STEP, True), (kernel, False)):
            self.add(20, 10, ["python", "program"], environ=environ)
            self.assertEqual(is_interactive(kernel), expected)

    def test_step_is_stale_in_a_batch_script(self):
        self.add(20, 10, ["/bin/bash", "/var/spool/slurmd/job00041/slurm_script"])
        self.assertEqual(read_slurm_ids(STEP), ["41"])
        self.add(20, 10, ["python", "flodl-tw", "launch"])
        for step, ids in (("batch", ["41"]), ("1", ["41", "41.1"])):
            self.add(10, 1, [f"slurmstepd: [41.{step}]"])
            self.assertEqual(read_slurm_ids(STEP), ids)

    def test_step_is_stale_in_a_new_allocation(self):
        self.add(20, 10, ["bash", "submit.sh"])
        self.assertTrue(is_step_stale(STEP | {"SLURM_JOB_ID": "42"}))

    def test_another_jobs_batch_script_and_shell_on_the_node_are_ignored(self):
        other = STEP | {"SLURM_JOB_ID": "40"}
        self.add(10, 1, ["slurmstepd: [41.1]"])
        self.add(20, 10, ["bash", "wrapper.sh"])
        self.add(11, 1, ["slurmstepd: [40.batch]"], environ=other)
        self.add(21, 11, ["/bin/bash", "/var/spool/slurmd/job00040/slurm_script"], environ=other)
        self.add(22, 1, ["-bash"], stdin=TERMINAL, environ=other)
        self.assertEqual((is_interactive(STEP), is_step_stale(STEP)), (False, False))

    def add_container(self, title="slurmstepd: [41.1]", *, session=9, environ=None):
        """Add the ancestors of a launcher without Slurm's variables. ``environ`` is that of the task, a wrapper."""
        self.add(10, 1, [title], session=9, environ={})
        self.add(20, 10, ["bash", "wrapper.sh"], session=9, environ=environ or {})
        self.add(25, 20, ["Apptainer runtime parent: train.sif"], session=session, environ={})
        self.add(30, 25, ["python", "flodl-tw", "launch"], session=session, environ={})

    def test_step_is_hidden_only_without_its_variables(self):
        self.add_container()
        self.assertEqual((is_step_hidden({}), is_step_hidden(STEP)), (True, False))

    def test_only_a_step_of_srun_can_be_hidden(self):
        for step in ("batch", "extern", "interactive"):
            self.add_container(f"slurmstepd: [41.{step}]")
            self.assertFalse(is_step_hidden({}), step)
        self.add_container("sshd: trainer@pts/1")
        self.assertFalse(is_step_hidden({}))

    def test_step_is_not_hidden_from_a_terminal_or_a_notebook_in_it(self):
        self.add_container(session=25)
        self.assertFalse(is_step_hidden({}))

    def test_step_that_is_known_to_have_one_task_is_not_hidden(self):
        for tasks, expected in (("1", False), ("2", True)):
            self.add_container(environ={"SLURM_STEP_NUM_TASKS": tasks})
            self.assertEqual(is_step_hidden({}), expected)

    def test_task_counts_decide_if_the_task_is_hidden(self):
        step = STEP | {"SLURM_STEP_TASKS_PER_NODE": "1(x2)"}
        for more, expected in (
            ({}, False),
            ({"SLURM_TASKS_PER_NODE": "1(x2)"}, False),
            ({"SLURM_TASKS_PER_NODE": "1"}, True),
            ({"SLURM_TASKS_PER_NODE": "1", "SLURM_HET_SIZE": "2"}, False),
        ):
            self.assertEqual(is_step_stale(step | more), expected, more)
