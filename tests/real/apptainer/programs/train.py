"""A DDP training that runs until ./finish exists, saves on SIGTERM or SIGINT, and fails once if ./crash.RANK exists."""

import importlib
import os
import signal
import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist
from event_log import record


def load_batch():
    crash = Path(f"crash.{os.environ['RANK']}")
    if crash.exists():
        crash.unlink()
        raise ValueError("bad batch")
    return torch.ones(1, 2)


def save(step):
    time.sleep(2)
    # The kernel has not cached this module, so the import fails if the image's server has ended.
    importlib.import_module("wave")
    if dist.get_rank() == 0:
        torch.save({"step": step, "model": model.state_dict()}, "checkpoint.pt")
    record("saved", step=step)


received = []
for number in (signal.SIGTERM, signal.SIGINT):
    signal.signal(number, lambda number, frame: received.append(number))

dist.init_process_group("gloo")
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(2, 1))
step = torch.load("checkpoint.pt")["step"] if Path("checkpoint.pt").exists() else 0
record("start", step=step)

while True:
    model(load_batch()).sum().backward()
    step += 1
    time.sleep(0.1)

    flags = torch.tensor([len(received), Path("finish").exists()])
    dist.all_reduce(flags)
    if flags.any():
        break

should_save = bool(flags[0])
if should_save:
    save(step)
else:
    record("done")
dist.barrier()
dist.destroy_process_group()
sys.exit(128 + signal.SIGTERM if should_save else 0)
