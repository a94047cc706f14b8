"""Deterministic DDP training that keeps using the store. It prints a digest of its final weights.

usage: failover_train.py STOP_FILE [STEPS]
"""

import hashlib
import json
import os
import sys
import time

import torch
import torch.distributed as dist


def main() -> None:
    stop_file, max_steps = sys.argv[1], int(sys.argv[2]) if sys.argv[2:] else None
    dist.init_process_group("gloo")
    rank, steps, stop = dist.get_rank(), 0, torch.zeros(1)
    torch.manual_seed(rank)
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(32, 32))
    print("started", flush=True)
    while not stop.item():
        model.zero_grad()
        torch.nn.functional.mse_loss(model(torch.randn(8, 32)), torch.randn(8, 32)).backward()
        for parameter in model.parameters():
            parameter.data -= 0.01 * parameter.grad
        steps += 1
        stop[0] = steps == max_steps or os.path.exists(stop_file)
        dist.all_reduce(stop)
        if steps % 20 == 0 or stop.item():
            dist.barrier(dist.new_group())
        if max_steps is None:
            time.sleep(0.1)
    weights = hashlib.sha256(repr([each.tolist() for each in model.parameters()]).encode()).hexdigest()
    print(json.dumps({"rank": rank, "steps": steps, "weights": weights}), flush=True)
    dist.barrier()
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
