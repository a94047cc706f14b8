"""A rank without torch. It runs until ./finish exists, saves on SIGTERM, and fails once if ./crash.RANK exists.

usage: rank.py [SAVE_SECONDS]
"""

import os
import signal
import sys
import time
from pathlib import Path

from event_log import record

received = []


def handle_signal(number, frame):
    received.append(number)
    record(signal.Signals(number).name)


signal.signal(signal.SIGTERM, handle_signal)
signal.signal(signal.SIGUSR1, handle_signal)
print(f"rank {os.environ['RANK']} is training", flush=True)
record("start", environ=dict(os.environ))
crash = Path(f"crash.{os.environ['RANK']}")
while not Path("finish").exists():
    time.sleep(0.1)
    if signal.SIGTERM in received:
        time.sleep(float(sys.argv[1]) if sys.argv[1:] else 0)
        record("saved")
        print(f"rank {os.environ['RANK']} has saved", flush=True)
        sys.exit(0)
    if crash.exists():
        crash.unlink()
        print("ValueError: bad batch", file=sys.stderr)
        sys.exit(42)
record("done")
