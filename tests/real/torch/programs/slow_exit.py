"""Rank 1 raises, closes its connections and is slow to exit, so rank 0 exits first with gloo's error."""

import atexit
import time

import torch
import torch.distributed as dist

dist.init_process_group("gloo")
dist.all_reduce(kept := torch.ones(1))  # torch 2.6 can deadlock at exit on a temporary tensor.
if dist.get_rank() == 1:
    atexit.register(time.sleep, 3600)
    atexit.register(dist.destroy_process_group)
    raise ValueError("bad batch")
dist.all_reduce(torch.ones(1))
