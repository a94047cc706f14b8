"""Only send and receive for 8 s, in a group with the backend in ``sys.argv[1]``.

With ``hang``, rank 1 then stops sending. With ``blocking``, another group has blocking waits.
"""

import os
import sys
import time

import torch
import torch.distributed as dist


def wait_for_data():
    time.sleep(600)


rank = int(os.environ["RANK"])
torch.cuda.set_device(rank)
dist.init_process_group("nccl")
stages = dist.new_group(backend=sys.argv[1])
value = torch.empty(1, device="cuda")
dist.all_reduce(value)
if "blocking" in sys.argv:
    os.environ["TORCH_NCCL_BLOCKING_WAIT"] = "1"
    dist.all_reduce(value, group=dist.new_group())
for _ in range(32):
    (dist.recv if rank else dist.send)(value, 1 - rank, group=stages)
    value.item()
    time.sleep(0.25)
print("transferred", flush=True)
if "hang" in sys.argv:
    if rank == 1:
        wait_for_data()
    dist.recv(value, 1, group=stages)
    value.item()
os._exit(0)
