"""A DDP job for the dashboard screenshot. Rank 2 hangs while loading a batch."""

import time

import torch
import torch.distributed as dist

HANG_STEP = 250


def load_batch(step: int) -> torch.Tensor:
    time.sleep(600 if step == HANG_STEP and dist.get_rank() == 2 else 0.1)
    return torch.randn(8, 4)


dist.init_process_group("gloo")
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 1))
optimizer = torch.optim.SGD(model.parameters(), 0.01)
for step in range(HANG_STEP + 1):
    optimizer.zero_grad()
    loss = model(load_batch(step)).pow(2).mean()
    loss.backward()
    optimizer.step()
    if step % 10 == 0:
        print(f"step {step} loss {loss.item():.4f}")
