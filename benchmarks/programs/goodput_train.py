"""The DDP program of goodput.py. It exchanges faults and progress with the benchmark through its working directory.

usage: goodput_train.py HOST_INDEX COLLECTIVE_TIMEOUT_SECS (0 for torch's default)
"""

import os
import sys
import time
from datetime import timedelta
from pathlib import Path

import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel

STEP_SECS = 0.02
"""Stands in for GPU time, so that the step rate does not depend on free CPU cores."""
SAVE_EVERY = 25


def apply_fault(host: str) -> None:
    for path in Path().glob(f"fault-{host}.*"):
        path.unlink()
        if path.suffix == ".crash":
            raise RuntimeError("injected crash")
        time.sleep(3600)


def main(host: str, timeout: float) -> None:
    Path(f"pid-{host}").write_text(str(os.getpid()))
    torch.set_num_threads(1)
    layers = torch.nn.Sequential(torch.nn.Linear(32, 128), torch.nn.Tanh(), torch.nn.Linear(128, 1))
    optimizer = torch.optim.SGD(layers.parameters(), 0.01)
    dist.init_process_group("gloo")
    # The short timeout starts after the barrier, so that a slow import cannot trigger it.
    dist.barrier()
    group = dist.new_group(timeout=timedelta(seconds=timeout) if timeout else None)
    step, checkpoint = 0, Path("checkpoint.pt")
    if checkpoint.exists():
        step, weights = torch.load(checkpoint, weights_only=True)
        layers.load_state_dict(weights)
    model = DistributedDataParallel(layers, process_group=group)
    while True:
        apply_fault(host)
        points = torch.randn(64, 32)
        optimizer.zero_grad()
        torch.nn.functional.mse_loss(model(points), points[:, :1].sin()).backward()
        optimizer.step()
        time.sleep(STEP_SECS)
        step += 1
        if step % SAVE_EVERY == 0 and dist.get_rank() == 0:
            torch.save((step, layers.state_dict()), "checkpoint.part")
            os.replace("checkpoint.part", checkpoint)
            print(f"saved step {step} in process {os.getpid()}.", flush=True)


if __name__ == "__main__":
    main(sys.argv[1], float(sys.argv[2]))
