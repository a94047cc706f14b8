"""A rank that exits on SIGUSR1 or SIGTERM as if it had saved: with 1 in the job's first run, and afterward with 0."""

import os
import signal
import sys

from event_log import record


def save(number, frame):
    signal.pthread_sigmask(signal.SIG_BLOCK, (signal.SIGUSR1, signal.SIGTERM))
    record("saved")
    sys.exit("SLURM_RESTART_COUNT" not in os.environ)


signal.signal(signal.SIGUSR1, save)
signal.signal(signal.SIGTERM, save)
record("start")
signal.pause()
