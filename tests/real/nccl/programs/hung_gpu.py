"""Hang rank 1's GPU, and then wait for the loss only on the healthy rank 0.

With ``subgroup``, train in a second group, which alone has blocking waits.
"""

import os
import sys

import simulated_device
import torch
import torch.distributed as dist

HUNG_STEP = 25

rank = int(os.environ["RANK"])
torch.cuda.set_device(rank)
dist.init_process_group("nccl")
loss = torch.ones(1, device="cuda")
dist.all_reduce(loss)
group = None
if "subgroup" in sys.argv:
    os.environ["TORCH_NCCL_BLOCKING_WAIT"] = "1"
    group = dist.new_group()

for step in range(HUNG_STEP + 5):
    simulated_device.enqueue_kernel(0.1)
    if (rank, step) == (1, HUNG_STEP):
        print("the GPU hangs", flush=True)
        simulated_device.enqueue_kernel(600)
    # DDP waits for its gradients like this, which does not block even with blocking waits.
    dist.all_reduce(loss, group=group, async_op=True).get_future().wait()
    if rank == 0 or step < HUNG_STEP:
        loss.item()
torch.cuda.synchronize()
