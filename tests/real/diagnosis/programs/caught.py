"""A program whose failures never reach the interpreter: it handles them and exits, or a native thread aborts."""

import atexit
import ctypes
import sys
import time

import torch
import torch.distributed as dist
from harness import FOREVER, STEP_SECS, STEPS, inject, run, uses


def start_failing_thread():
    thread, terminate = ctypes.c_ulong(), ctypes.CDLL("libstdc++.so.6")["_ZSt9terminatev"]
    libc = ctypes.CDLL(None)
    libc.pthread_create(ctypes.byref(thread), None, terminate, None), time.sleep(FOREVER)  # fault: terminate


def train():
    model = torch.nn.Linear(8, 1, bias=False)
    for step in range(STEPS):
        if inject("bad-config", step):
            raise LookupError("unknown optimizer 'adamx'")  # fault: bad-config
        if inject("no-shards", step):
            sys.exit("no shards are left")  # fault: no-shards
        if inject("not-finite", step):
            print("the loss is not finite")
            sys.exit(3)  # fault: not-finite
        if inject("terminate", step):
            start_failing_thread()
        model(torch.randn(4, 9 if inject("bad-shape", step) else 8))  # fault: bad-shape
        dist.all_reduce(torch.ones(6 if inject("short-tensor", step) else 600))  # fault: short-tensor
        time.sleep(STEP_SECS)


def main():
    atexit.register(print, "tracker: the run is closed", file=sys.stderr)
    dist.init_process_group("gloo")
    try:
        train()
    except Exception:
        if uses("rich"):
            from rich.console import Console

            Console(stderr=True).print_exception()
            raise SystemExit(1) from None
        print("training failed; set DEBUG=1 for a traceback", file=sys.stderr)
        sys.exit(2)
    finally:
        dist.destroy_process_group()


if __name__ == "__main__":
    run(main)
