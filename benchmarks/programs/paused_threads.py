"""A pause between collectives for probe.py, with 16 threads that are each 30 calls deep."""

import os
import threading
import time

import torch.distributed as dist

THREADS = 16
DEPTH = 30


def wait(depth: int) -> None:
    if depth:
        wait(depth - 1)
    else:
        threading.Event().wait()


dist.init_process_group("gloo")
for _ in range(THREADS - 1):
    threading.Thread(target=wait, args=(DEPTH,), daemon=True).start()
dist.barrier()
os.write(1, f"process {os.getpid()} stepped at {time.time()}\n".encode())
wait(DEPTH)
