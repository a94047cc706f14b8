"""Makes a rank of an unmodified program write its PID to ``pid-RANK``, and raise an exception at SIGUSR1."""

import os
import signal


def fail(number, frame):
    raise RuntimeError("injected fault")


if "RANK" in os.environ:
    signal.signal(signal.SIGUSR1, fail)
    with open(f"pid-{os.environ['RANK']}", "w") as file:
        file.write(str(os.getpid()))
