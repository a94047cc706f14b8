"""Makes a rank of an unmodified program write its PID to ``pid-RANK``, raise at SIGUSR1, and share a GPU."""

import os
import signal
import sys

from rank_device import share_gpu


def fail(number, frame):
    raise RuntimeError("injected fault")


# From Python 3.14 on, a progress bar starts a resource tracker, which has its rank's variables.
is_helper = any("from multiprocessing" in word for word in sys.orig_argv)
if "RANK" in os.environ and not is_helper:
    signal.signal(signal.SIGUSR1, fail)
    with open(f"pid-{os.environ['RANK']}", "w") as file:
        file.write(str(os.getpid()))
    share_gpu()
    if os.environ["LOCAL_RANK"] == "0" and os.environ["RANK"] != "0":
        # Trainer prints each step on every host's first rank.
        sys.stdout = open(os.devnull, "w")  # noqa: SIM115
