"""Describes how a rank's program has ended, because a wrapper script can hide its status. It must run on Python 3.6.

The probe sends the result to ``agent/workers/rank_programs.py``.
"""

import os
import sys

CRASHED = "crashed"
"""The program was distributed, and died of an uncaught exception, or exited with 1 while handling one."""
NOT_DISTRIBUTED = "not-distributed"
MAY_HAVE_TRAINED = "may-have-trained"
"""The program was distributed and did not crash, or its children may have been distributed."""
MIN_TRAINING_CPU_SECS = 0.25
"""Less than any process needs to import torch."""


def is_distributed() -> bool:
    """Return whether the program has called ``init_process_group``, even if it has destroyed the group since."""
    module = sys.modules.get("torch.distributed.distributed_c10d")
    return getattr(module, "_backend", None) not in (None, "undefined")


def read_child_cpu_secs() -> float:
    """Return the CPU time of the children that this process has waited for, including those from before ``exec``."""
    times = os.times()
    return times.children_user + times.children_system


def find_exit_result(initial_child_secs: float) -> str:
    """Return the result of a program that is exiting, and has not been reported as crashed."""
    # A program's children have no probe. Those of a fork server do not count toward its children's CPU time.
    has_busy_children = read_child_cpu_secs() - initial_child_secs >= MIN_TRAINING_CPU_SECS
    has_fork_server = "multiprocessing.popen_forkserver" in sys.modules
    return MAY_HAVE_TRAINED if is_distributed() or has_busy_children or has_fork_server else NOT_DISTRIBUTED
