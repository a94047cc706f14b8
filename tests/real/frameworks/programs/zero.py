"""Trains with DeepSpeed's ZeRO-2, resuming from its latest checkpoint, and prints the loss and the weights.

With --fault, rank 1 fails in the first round, one step after a checkpoint.
"""

# ruff: noqa: E402

import argparse
import hashlib
import json
import os
import sys
import time
from pathlib import Path

is_warm = "torch" in sys.modules

import deepspeed
import torch

CONFIG = {
    "train_micro_batch_size_per_gpu": 4,
    "optimizer": {"type": "AdamW", "params": {"lr": 0.01, "torch_adam": True}},
    "zero_optimization": {"stage": 2, "reduce_bucket_size": 1000, "allgather_bucket_size": 1000},
}


def wait_for_test():
    """Create HOLD_FILE, if it is set, and wait until the test removes it."""
    if hold := os.environ.get("HOLD_FILE"):
        Path(hold).touch()
        while Path(hold).exists():
            time.sleep(0.05)


def load_batch(step):
    if (step, rank, os.environ.get("TORCHELASTIC_RESTART_COUNT")) == (4, 1, "0"):
        if arguments.fault == "crash":
            wait_for_test()
            raise RuntimeError("injected fault")
        if arguments.fault == "hang":
            time.sleep(3600)
    return torch.randn(4, 8, generator=torch.Generator().manual_seed(100 * rank + step))


parser = argparse.ArgumentParser()
parser.add_argument("--local_rank", type=int, default=-1)
parser.add_argument("--fault", choices=("crash", "hang"))
arguments = parser.parse_args()
rank = int(os.environ["RANK"])
report = {"rank": rank, "local_rank": arguments.local_rank, "is_warm": is_warm}
report["nodes"] = [os.environ.get(name) for name in ("LOCAL_SIZE", "CROSS_RANK", "CROSS_SIZE")]

# This optional extension takes a long time to compile, and needs headers that the tests' torch lacks.
deepspeed.ops.__compatible_ops__["deepspeed_shm_comm"] = False
torch.manual_seed(0)
model = torch.nn.Sequential(torch.nn.Linear(8, 16), torch.nn.Tanh(), torch.nn.Linear(16, 1))
engine, *_ = deepspeed.initialize(args=arguments, model=model, model_parameters=model.parameters(), config=CONFIG)
engine.load_checkpoint("checkpoints")
report["first_step"] = engine.global_steps
for step in range(engine.global_steps, 8):
    loss = engine(load_batch(step)).square().mean()
    engine.backward(loss)
    engine.step()
    if engine.global_steps == 3:
        engine.save_checkpoint("checkpoints")

weights = b"".join(parameter.detach().numpy().tobytes() for parameter in model.parameters())
report |= {"loss": loss.item(), "weights": hashlib.sha256(weights).hexdigest()}
os.write(1, json.dumps(report).encode() + b"\n")
torch.distributed.destroy_process_group()
