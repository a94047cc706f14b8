"""Scan each object for reference cycles at most once in the tests' torch processes.

Importing torch creates hundreds of thousands of permanent objects, which Python would scan repeatedly, also at exit.
"""

import atexit
import gc
import time


def freeze_survivors(phase: str, info: object) -> None:
    if phase == "stop":
        gc.freeze()


gc.set_threshold(50_000)
gc.callbacks.append(freeze_survivors)
# A gloo thread that is still releasing tensors when the interpreter finalizes aborts the process.
atexit.register(time.sleep, 0.2)
