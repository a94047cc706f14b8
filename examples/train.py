"""Learn y = 2a - 3b + 1 with DDP, resuming from a checkpoint after a restart. Also runs under torchrun.

usage: flodl-tw launch --nproc-per-node 2 --max-restarts 2 --hang-timeout 5 examples/train.py --crash-at 30 --hang-at 60
"""

import argparse
import json
import os
import time
from contextlib import suppress
from pathlib import Path

import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel

STEPS = 100
SAVE_EVERY = 25


def report_steps(**steps: object) -> None:
    """Tell flodl-tw how far the job is. Only rank 0 has this variable, and torchrun does not set it."""
    if path := os.environ.get("FLODL_TW_STEP_FILE"):
        with suppress(OSError):
            Path(path).write_text(json.dumps(steps))


def train(args: argparse.Namespace) -> None:
    rank, restarts = dist.get_rank(), int(os.environ["TORCHELASTIC_RESTART_COUNT"])
    model = DistributedDataParallel(torch.nn.Linear(2, 1))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.05)
    done = 0
    if args.checkpoint.exists():
        state = torch.load(args.checkpoint, map_location="cpu")
        model.load_state_dict(state["model"])
        optimizer.load_state_dict(state["optimizer"])
        done = state["step"]
        if rank == 0:
            print(f"resuming after step {done}")

    saved = done or None
    for step in range(done + 1, STEPS + 1):
        # Each fault happens once: the crash in the first round, and the hang in the first round without a crash.
        if step == args.crash_at and rank == 1 and restarts == 0:
            raise RuntimeError("simulated bad batch")
        if step == args.hang_at and rank == 0 and restarts == (1 if args.crash_at else 0):
            time.sleep(3600)

        torch.manual_seed(step * dist.get_world_size() + rank)
        inputs = torch.randn(64, 2)
        targets = inputs @ torch.tensor([[2.0], [-3.0]]) + 1
        loss = torch.nn.functional.mse_loss(model(inputs), targets)
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
        time.sleep(0.1)  # Stands in for a larger model.

        if rank == 0 and step % SAVE_EVERY == 0:
            # Write, then rename, so that a failure cannot leave half a checkpoint.
            partial = args.checkpoint.with_suffix(".partial")
            torch.save({"model": model.state_dict(), "optimizer": optimizer.state_dict(), "step": step}, partial)
            partial.replace(args.checkpoint)
            print(f"step {step}: loss {loss.item():.1e}, checkpoint saved")
            saved = step
        report_steps(step=step, start_step=done, total_steps=STEPS, saved_step=saved)

    if rank == 0:
        a, b = model.module.weight[0].tolist()
        print(f"learned weights {a:.2f}, {b:.2f} and bias {model.module.bias.item():.2f} (true: 2, -3 and 1)")


if __name__ == "__main__":
    parser = argparse.ArgumentParser()
    parser.add_argument("--checkpoint", type=Path, default="checkpoint.pt", help="a path that all hosts share")
    parser.add_argument("--crash-at", type=int, metavar="STEP", help="raise an exception in rank 1")
    parser.add_argument("--hang-at", type=int, metavar="STEP", help="block rank 0")
    parser.add_argument("--device", choices=("cpu", "cuda"), default="cpu", help="cuda uses NCCL and a GPU per rank")
    arguments = parser.parse_args()
    device = "cpu"
    if arguments.device == "cuda":
        if not torch.cuda.is_available():
            parser.error("--device cuda: torch finds no GPU; check the driver and torch's build, or use --device cpu")
        device = f"cuda:{os.environ['LOCAL_RANK']}"
        torch.cuda.set_device(device)
        torch.set_default_device(device)
    dist.init_process_group("gloo" if device == "cpu" else "nccl")
    if dist.get_rank() == 0:
        print(f"training on {arguments.device} with {dist.get_backend()}, world size {dist.get_world_size()}")
    train(arguments)
    dist.barrier()
    dist.destroy_process_group()
