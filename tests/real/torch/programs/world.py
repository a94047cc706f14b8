"""Run collectives and a short training, and print one JSON report per rank."""

from __future__ import annotations

import argparse
import faulthandler
import json
import os
import time
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch.distributed.elastic.multiprocessing.errors import record

STEPS = 3
RATE = 0.01
MAX_SECS = 540
"""A stuck rank dumps its stack before the test times out."""


def train(rank: int) -> list[float]:
    """Fit one weight to one sample per rank, and return its value after each step."""
    layer = torch.nn.Linear(1, 1, bias=False)
    torch.nn.init.zeros_(layer.weight)
    model = torch.nn.parallel.DistributedDataParallel(layer)
    weights = []
    for _ in range(STEPS):
        layer.zero_grad()
        (model(torch.tensor([[rank + 1.0]])) - 1).pow(2).mean().backward()
        layer.weight.data -= RATE * layer.weight.grad
        weights.append(round(layer.weight.item(), 6))
    return weights


def broadcast_until(path: Path) -> None:
    """Keep the process group busy until rank 0 sees the file."""
    print("broadcasting", flush=True)
    exists = torch.zeros(1)
    while not exists.item():
        dist.broadcast(exists.fill_(path.exists()), 0)
        time.sleep(0.02)


@record
def main() -> None:
    faulthandler.dump_traceback_later(MAX_SECS, exit=True)
    parser = argparse.ArgumentParser()
    parser.add_argument("--until", type=Path, help="broadcast until this file exists, then continue")
    args = parser.parse_args()
    dist.init_process_group("gloo")
    rank, size = dist.get_rank(), dist.get_world_size()
    store = dist.TCPStore(
        os.environ["MASTER_ADDR"], int(os.environ["MASTER_PORT"]), is_master=False, wait_for_workers=False
    )
    report: dict[str, Any] = {"rank": rank, "torch": torch.__version__.partition("+")[0]}
    report["has_stale_keys"] = store.check(["left behind"])
    dist.barrier()
    store.set("left behind", "")
    if args.until:
        broadcast_until(args.until)
    total = torch.tensor([rank + 1.0])
    dist.all_reduce(total)
    report["sum"] = total.item()
    subgroup = dist.new_group(sorted({0, size - 1}))
    if rank in (0, size - 1):
        total = torch.tensor([rank + 1.0])
        dist.all_reduce(total, group=subgroup)
        report["subgroup_sum"] = total.item()
    gathered: list[Any] = [None] * size
    names = ("LOCAL_RANK", "LOCAL_WORLD_SIZE", "GROUP_RANK", "GROUP_WORLD_SIZE")
    dist.all_gather_object(gathered, [int(os.environ[name]) for name in names])
    report["positions"] = gathered
    report["weights"] = train(rank)
    dist.monitored_barrier()
    print(json.dumps(report), flush=True)
    # Exit only once every rank has passed the barrier, or gloo's last message may be lost.
    if store.add("through", 1) == size:
        store.set("passed_barrier", "")
    store.wait(["passed_barrier"])
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
