"""Whether the agent's exit kills what it leaves running."""

import os
from unittest import TestCase
from unittest.mock import patch

from flodl_tw.agent.workers.container import does_exit_kill_leftovers
from flodl_tw.util import proc


def check(groups, init="systemd", **environ):
    """Check an agent that is last in a chain of processes from PID 1, which are in these process groups."""
    stats = {pid: proc.Stat("S", pid, parent=pid - 1, group=group) for pid, group in enumerate(groups, 1)}
    stats["self"] = stats[len(groups)]
    with patch.multiple(proc, read_stat=stats.get, read_name=lambda pid: init):
        return does_exit_kill_leftovers(environ)


class ExitTests(TestCase):
    def test_container_ends_with_its_command_script_or_init_program(self):
        self.assertEqual([check([1]), check([1, 1], "bash"), check([1, 2, 2], "tini")], [True] * 3)

    def test_machine_and_interactive_container_do_not(self):
        self.assertEqual([check([1, 2]), check([1, 2], "bash"), check([1, 2, 3], "tini")], [False] * 3)

    def test_slurm_job_and_service_end_with_their_main_process(self):
        self.assertTrue(check([1, 2], SLURMD_NODENAME="node1"))
        self.assertTrue(check([1, 2], SYSTEMD_EXEC_PID=str(os.getpid())))
        self.assertFalse(check([1, 2], SYSTEMD_EXEC_PID="0"))
