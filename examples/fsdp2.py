"""FSDP2 with asynchronous distributed checkpoints. It resumes after a crash, and loses no step to a planned stop.

It never deletes old checkpoints. With torch 2.6, it fails on CPUs.

usage: flodl-tw launch --nproc-per-node 2 --max-restarts 3 examples/fsdp2.py [--checkpoint DIR] [--steps N]
"""

import argparse
import os
import signal
import sys
from pathlib import Path

import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from torch.distributed.checkpoint.state_dict import get_state_dict, set_state_dict
from torch.distributed.fsdp import fully_shard

GLOBAL_BATCH = 96
SAVE_EVERY = 20


def get_state(model: torch.nn.Module, optimizer: torch.optim.Optimizer) -> dict[str, dict]:
    return dict(zip(("model", "optimizer"), get_state_dict(model, optimizer), strict=True))


def resume(model: torch.nn.Module, optimizer: torch.optim.Optimizer, directory: Path) -> int:
    """Load the newest complete checkpoint, which may have another world size. Return its step, or 0."""
    # The .metadata file appears last. Rank 0 chooses, because a network file system can show others a stale listing.
    steps = [max((int(path.parent.name) for path in directory.glob("[0-9]*/.metadata")), default=0)]
    dist.broadcast_object_list(steps)
    if step := steps[0]:
        state = get_state(model, optimizer)
        dcp.load(state, checkpoint_id=directory / str(step))
        set_state_dict(model, optimizer, model_state_dict=state["model"], optim_state_dict=state["optimizer"])
    return step


def train(device: str, directory: Path, steps: int) -> bool:
    """Train until the last step, SIGTERM or Ctrl-C. Return whether training has finished."""
    rank, world_size = dist.get_rank(), dist.get_world_size()
    torch.manual_seed(0)
    model = torch.nn.Sequential(torch.nn.Linear(2, 64), torch.nn.Tanh(), torch.nn.Linear(64, 1))
    fully_shard(model, mesh=dist.init_device_mesh(device, (world_size,)))
    optimizer = torch.optim.Adam(model.parameters(), 0.01)
    step = resume(model, optimizer, directory)
    # The saving thread issues collectives too, so it needs a group of its own.
    stop_group, save_group = dist.new_group(backend="gloo"), dist.new_group(backend="gloo")
    signals, should_stop, saving = [], False, None
    for stop_signal in (signal.SIGTERM, signal.SIGINT):
        signal.signal(stop_signal, lambda number, frame: signals.append(number))
    while step < steps and not should_stop:
        # Deriving the batch from the step makes the data resumable at any world size.
        batch = torch.rand(GLOBAL_BATCH, 2, generator=torch.Generator().manual_seed(step))
        points = batch[rank::world_size].to(device)
        optimizer.zero_grad()
        loss = torch.nn.functional.mse_loss(model(points), torch.sin(3 * points[:, :1]) * points[:, 1:])
        loss.backward()
        optimizer.step()
        step += 1
        should_stop = torch.tensor(len(signals))
        dist.all_reduce(should_stop, group=stop_group)  # If any rank was signaled, all stop after this step.
        if should_stop or step % SAVE_EVERY == 0 or step == steps:
            if saving:
                saving.result()
            state = get_state(model, optimizer)
            saving = dcp.async_save(state, checkpoint_id=directory / str(step), process_group=save_group)
            if rank == 0:
                print(f"step {step}: loss {loss.item():.6f}", flush=True)
    if saving:
        saving.result()
    return step >= steps


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("--checkpoint", type=Path, default="checkpoints/fsdp2", help="a shared directory")
    parser.add_argument("--steps", type=int, default=200)
    options = parser.parse_args()
    if has_gpu := torch.cuda.is_available():
        torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))
    dist.init_process_group("nccl" if has_gpu else "gloo")
    has_finished = train("cuda" if has_gpu else "cpu", options.checkpoint, options.steps)
    dist.destroy_process_group()
    sys.exit(0 if has_finished else 128 + signal.SIGTERM)


if __name__ == "__main__":
    main()
