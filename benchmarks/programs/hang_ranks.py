"""A real gloo rank for ``hangs.py``.

usage: hang_ranks.py SCENARIO CULPRIT STEP
"""

import ctypes
import os
import signal
import sys
import time

import torch
import torch.distributed as dist


def inject(scenario: str) -> None:
    print(f"injected at {time.time()}", flush=True)
    if scenario == "gil":
        mutex = ctypes.create_string_buffer(64)
        for _ in range(2):
            ctypes.PyDLL(None).pthread_mutex_lock(mutex)
    elif scenario == "stop":
        os.kill(os.getpid(), signal.SIGSTOP)
    elif scenario == "skip":
        dist.barrier()  # The others are in this step's all-reduce.
    else:
        time.sleep({"sleep": 3600, "pause": 2}.get(scenario, 0))


def train(scenario: str, culprit: int, fault_step: int) -> None:
    dist.init_process_group("gloo")
    rank, size = dist.get_rank(), dist.get_world_size()
    model, batch = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(256, 256)), torch.ones(64, 256)
    for step in range(350 if scenario == "straggler" else 50):
        if rank == culprit and step == fault_step:
            inject(scenario)
        if scenario == "pipeline":
            if rank:
                dist.recv(batch, rank - 1)
            if rank < size - 1:
                dist.send(batch, rank + 1)
        else:
            model(batch).sum().backward()
        time.sleep(0.2 if scenario == "straggler" and rank == culprit else 0.1)
    dist.barrier()
    if scenario == "uneven" and rank == culprit:
        time.sleep(6)
    dist.destroy_process_group()


if __name__ == "__main__":
    name, *numbers = sys.argv[1:]
    if name == "exit":
        dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
        dist.barrier()
        time.sleep(0.02)
        if int(numbers[0]) % 2:
            dist.destroy_process_group()
    else:
        train(name, *map(int, numbers))
