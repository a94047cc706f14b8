"""Runs a healthy program, which is a generator that yields after each step. Must run on Python 3.6."""

import os
import select
import sys
import time
import warnings

MIN_STEPS = 4
HEARTBEAT_SECS = 0.02


def require(condition, problem):
    if not condition:
        os.write(2, f"{problem}\n".encode())
        os._exit(3)


def pause():
    time.sleep(0.0002)


def nest(depth, function=pause):
    return nest(depth - 1, function) if depth else function()


def run(steps, on_heartbeat=lambda count: None):
    """Take steps until standard input is closed. Print dots to show that the process has not frozen."""
    warnings.simplefilter("ignore")
    # This stands for a busy host, on which the probe can lose the GIL at any point.
    sys.setswitchinterval(1e-5)
    heartbeats = 0
    due_at = 0
    for count, _ in enumerate(steps):
        if time.monotonic() < due_at:
            continue
        due_at = time.monotonic() + HEARTBEAT_SECS
        os.write(1, b".")
        heartbeats += 1
        on_heartbeat(heartbeats)
        if count >= MIN_STEPS and select.select([0], [], [], 0)[0]:
            return
