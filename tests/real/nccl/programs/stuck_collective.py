"""Enqueue a collective that never finishes. With ``mismatch``, the ranks disagree on its size."""

import os
import sys

import simulated_device
import torch
import torch.distributed as dist

rank = int(os.environ["RANK"])
torch.cuda.set_device(rank)
dist.init_process_group("nccl")
value = torch.empty(1, device="cuda")
dist.all_reduce(value)
value.item()
if "mismatch" in sys.argv:
    value = torch.empty(1 + rank, device="cuda")
else:
    simulated_device.enqueue_kernel(600)
dist.all_reduce(value)
if rank == 0:
    value.item()
torch.cuda.synchronize()
