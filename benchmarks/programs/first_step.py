"""Reports a rank's first step to startup.py and probe.py."""

import os
import sys
import time
import traceback


def find_probe() -> int:
    """Return the kernel's ID of the probe's thread, or 0. A library may have started other threads before it."""
    for thread, innermost in sys._current_frames().items():
        files = [frame.f_code.co_filename for frame, _ in traceback.walk_stack(innermost)]
        if files[-1].endswith("flodl_probe.py"):
            # On Linux, a thread's clock ID holds the complement of its ID, above three flags.
            return ~(time.pthread_getcpuclockid(thread) >> 3)
    return 0


def report_first_step(moment: float) -> None:
    os.write(1, f"process {os.getpid()} with probe {find_probe()} stepped at {moment}\n".encode())
