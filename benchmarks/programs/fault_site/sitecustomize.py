"""Makes a rank of an unmodified program write its PID to ``pid-RANK``, and raise an exception at SIGUSR1."""

import os
import signal
import sys


def fail(number, frame):
    raise RuntimeError("injected fault")


# From Python 3.14 on, a progress bar starts a resource tracker, which has its rank's variables.
is_helper = any("from multiprocessing" in word for word in sys.orig_argv)
if "RANK" in os.environ and not is_helper:
    signal.signal(signal.SIGUSR1, fail)
    with open(f"pid-{os.environ['RANK']}", "w") as file:
        file.write(str(os.getpid()))
