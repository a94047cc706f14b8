"""A pause between collectives for probe.py, with 16 threads that are each 30 calls deep."""

import threading
import time

import torch.distributed as dist
from first_step import report_first_step
from rank_device import BACKEND, IS_CUDA, select_gpu, share_gpu

THREADS = 16
DEPTH = 30


def wait(depth: int, wake_secs: float | None = None) -> None:
    if depth:
        wait(depth - 1, wake_secs)
    while True:
        threading.Event().wait(wake_secs)


share_gpu()
select_gpu()
dist.init_process_group(BACKEND)
for _ in range(THREADS - 1):
    threading.Thread(target=wait, args=(DEPTH,), daemon=True).start()
dist.barrier()
report_first_step(time.time())
# The probe of a rank with a GPU does more if the main thread has run Python since the last poll.
wait(DEPTH, 0.5 if IS_CUDA else None)
