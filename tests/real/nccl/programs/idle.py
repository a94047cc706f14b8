"""Run one collective on the CPU, then hang on rank 1. With ``count``, also count the GPUs, which initializes CUDA."""

import sys
import time

import torch
import torch.distributed as dist


def wait_for_data():
    time.sleep(600)


dist.init_process_group("gloo")
if "count" in sys.argv:
    torch.cuda.is_available()
dist.all_reduce(torch.ones(1))
if dist.get_rank() == 1:
    wait_for_data()
dist.all_reduce(torch.ones(1))
