"""Make NCCL's watchdog end rank 0, after an asynchronous error with the reason in ``sys.argv[1]``, or a hung driver."""

import os
import sys
import time

import simulated_device
import torch
import torch.distributed as dist

rank = int(os.environ["RANK"])
torch.cuda.set_device(rank)
dist.init_process_group("nccl")
value = torch.empty(1, device="cuda")
dist.all_reduce(value)
value.item()
if rank == 1:
    time.sleep(600)

dist.all_reduce(value)
if sys.argv[1:]:
    simulated_device.set_nccl_error(simulated_device.NCCL_INVALID_USAGE, sys.argv[1])
else:
    simulated_device.hang_driver()
value.item()
