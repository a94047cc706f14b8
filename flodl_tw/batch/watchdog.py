"""Requeues a job whose batch script has died with its node. Under ``--no-kill``, Slurm would keep it running.

It runs in the Python of ``batch``, outside any container.

usage: srun python -m flodl_tw.batch.watchdog FIRST_NODE
"""

from __future__ import annotations

import os
import signal
import sys
import time
from collections.abc import Callable
from contextlib import suppress
from typing import Final

from flodl_tw.batch.slurm_job import SlurmError, SlurmJob

TURN_SECS: Final = 20


def watch(job: SlurmJob, first_node: str, task: int, tasks: int, sleep: Callable[[float], object]) -> None:
    """Check the job in turns with the other nodes, so that Slurm gets one query in each turn."""
    sleep(TURN_SECS * task)
    while True:
        state = job.read(attempts=1)
        if state is not None and state.is_running and state.nodes < tasks and job.lacks_node(state, first_node):
            with suppress(SlurmError):
                job.requeue()
                return
        sleep(TURN_SECS * tasks)


def main() -> None:
    # scancel sends these to every step, although they are meant for the ranks.
    for number in (signal.SIGHUP, signal.SIGQUIT, signal.SIGUSR1, signal.SIGUSR2):
        signal.signal(number, signal.SIG_IGN)
    task = int(os.environ["SLURM_PROCID"])
    tasks = int(os.environ["SLURM_STEP_NUM_TASKS"])
    watch(SlurmJob(os.environ), sys.argv[1], task, tasks, time.sleep)


if __name__ == "__main__":
    main()
