"""DDP that resumes after a crash, and loses no step to a planned stop. See ddp.py for a version with a DataLoader.

usage: flodl-tw launch --nproc-per-node 2 --max-restarts 3 examples/ddp_minimal.py [--checkpoint DIR] [--steps N]
"""

import argparse
import os
import signal
import sys
import uuid
from pathlib import Path

import torch
import torch.distributed as dist

GLOBAL_BATCH = 96
SAVE_EVERY = 20
# This is global because torch 2.1 and 2.6 can deadlock at exit if a gloo thread has the last reference to a tensor.
should_stop = torch.tensor(0)


def save(state: dict[str, object], path: Path) -> None:
    """Replace the checkpoint atomically, so that a crash leaves the previous one intact."""
    path.parent.mkdir(parents=True, exist_ok=True)
    part = path.with_suffix(f".{uuid.uuid4().hex}.part")
    with part.open("wb") as file:
        torch.save(state, file)
        file.flush()
        os.fsync(file.fileno())
    part.replace(path)


def train(device: str, path: Path, steps: int) -> bool:
    """Train until the last step, SIGTERM or Ctrl-C. Return whether training has finished."""
    rank, world_size = dist.get_rank(), dist.get_world_size()
    torch.manual_seed(0)
    layers = torch.nn.Sequential(torch.nn.Linear(2, 64), torch.nn.Tanh(), torch.nn.Linear(64, 1)).to(device)
    model = torch.nn.parallel.DistributedDataParallel(layers)
    optimizer, step = torch.optim.Adam(model.parameters(), 0.01), 0
    found = [torch.load(path, "cpu", weights_only=True) if rank == 0 and path.exists() else None]
    dist.broadcast_object_list(found)
    if saved := found[0]:
        layers.load_state_dict(saved["model"])
        optimizer.load_state_dict(saved["optimizer"])
        step = saved["step"]
    stop_group = dist.new_group(backend="gloo")  # Reading a flag from the GPU would synchronize its stream.
    signals = []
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
        should_stop.fill_(len(signals))
        dist.all_reduce(should_stop, group=stop_group)  # If any rank was signaled, all stop after this step.
        if rank == 0 and (should_stop or step % SAVE_EVERY == 0 or step == steps):
            save({"model": layers.state_dict(), "optimizer": optimizer.state_dict(), "step": step}, path)
            print(f"step {step}: loss {loss.item():.6f}", flush=True)
    dist.barrier(stop_group)  # Wait for the save.
    return step >= steps


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("--checkpoint", type=Path, default="checkpoints/ddp", help="a shared directory")
    parser.add_argument("--steps", type=int, default=200)
    options = parser.parse_args()
    if has_gpu := torch.cuda.is_available():
        torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))
    dist.init_process_group("nccl" if has_gpu else "gloo")
    has_finished = train("cuda" if has_gpu else "cpu", options.checkpoint / "last.pt", options.steps)
    dist.destroy_process_group()
    sys.exit(0 if has_finished else 128 + signal.SIGTERM)


if __name__ == "__main__":
    main()
