"""A DDP job for the dashboard screenshot. Rank 2 hangs while loading a batch."""

import json
import os
import tempfile
import time
from pathlib import Path

import torch
import torch.distributed as dist

STEPS = 400
HANG_STEP = 251


def load_batch(step: int) -> torch.Tensor:
    time.sleep(600 if step == HANG_STEP and dist.get_rank() == 2 else 0.1)
    return torch.randn(8, 4)


dist.init_process_group("gloo")
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 1))
optimizer = torch.optim.SGD(model.parameters(), 0.01)
progress = {"start_step": 0, "total_steps": STEPS}
for step in range(1, STEPS + 1):
    optimizer.zero_grad()
    loss = model(load_batch(step)).pow(2).mean()
    loss.backward()
    optimizer.step()
    if step % 10 == 0:
        print(f"step {step} loss {loss.item():.4f}")
    if step % 100 == 0:
        with tempfile.TemporaryFile() as checkpoint:
            torch.save(model.state_dict(), checkpoint)
        progress["saved_step"] = step
    if path := os.environ.get("FLODL_TW_STEP_FILE"):
        Path(path).write_text(json.dumps({"step": step, **progress}))
