"""A rank that exits on SIGUSR1 as if it had saved: with 1 in the job's first run, and afterward with 0."""

import os
import signal
import sys

from event_log import record

signal.signal(signal.SIGUSR1, lambda number, frame: sys.exit("SLURM_RESTART_COUNT" not in os.environ))
record("start")
signal.pause()
