"""DDP training in which rank 1 hangs."""

import time

import torch
import torch.distributed as dist


def load_batch(step):
    time.sleep(3600 if (dist.get_rank(), step) == (1, 15) else 0.1)
    return torch.randn(8, 4)


dist.init_process_group("gloo")
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 1))
for step in range(20):
    model(load_batch(step)).sum().backward()
