"""A Hydra application that trains with DDP and keeps its checkpoint in the working directory.

With the override fault=crash or fault=hang, rank 1 fails in the first round, one step after the checkpoint.
"""

# ruff: noqa: E402

import json
import os
import sys
import time
from pathlib import Path

is_warm = "torch" in sys.modules

import hydra
import torch
import torch.distributed as dist
from omegaconf import OmegaConf


def wait_for_test():
    """Create HOLD_FILE, if it is set, and wait until the test removes it."""
    if hold := os.environ.get("HOLD_FILE"):
        Path(hold).touch()
        while Path(hold).exists():
            time.sleep(0.05)


def load_batch(step, fault):
    if (step, dist.get_rank(), os.environ["TORCHELASTIC_RESTART_COUNT"]) == (4, 1, "0"):
        if fault == "crash":
            wait_for_test()
            raise RuntimeError("injected fault")
        if fault == "hang":
            time.sleep(3600)
    return torch.randn(4, 8, generator=torch.Generator().manual_seed(100 * dist.get_rank() + step))


def train(config):
    torch.manual_seed(0)
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(8, 1))
    optimizer = torch.optim.SGD(model.parameters(), config.optimizer.lr)
    first_step = 0
    if Path("checkpoint.pt").exists():
        first_step, weights = torch.load("checkpoint.pt")
        model.load_state_dict(weights)
    for step in range(first_step, 8):
        optimizer.zero_grad()
        loss = model(load_batch(step, config.fault)).square().mean()
        loss.backward()
        optimizer.step()
        if step == 2 and dist.get_rank() == 0:
            torch.save((3, model.state_dict()), "checkpoint.pt")
    return {"first_step": first_step, "loss": loss.item()}


@hydra.main(version_base="1.3", config_path=".", config_name="configured")
def main(config):
    dist.init_process_group("gloo")
    report = train(config) | {"rank": dist.get_rank(), "is_warm": is_warm, "tags": OmegaConf.to_object(config.tags)}
    report["directory"] = os.path.relpath(os.getcwd(), hydra.utils.get_original_cwd())
    os.write(1, json.dumps(report).encode() + b"\n")
    dist.destroy_process_group()


main()
