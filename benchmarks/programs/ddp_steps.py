"""CPU-bound DDP training for startup.py and probe.py.

Each rank prints its PID and the time after its first step. A rank writes every step's end time to the file ``steps``
when it receives SIGUSR2. SIGUSR1 delays a rank by 10 ms.
"""

import os
import signal
import time
from pathlib import Path

import torch
import torch.distributed as dist

times: list[float] = []


def save_times(*_: object) -> None:
    Path("steps.part").write_text(" ".join(map(str, times)))
    os.rename("steps.part", "steps")


signal.signal(signal.SIGUSR1, lambda *_: time.sleep(0.01))
signal.signal(signal.SIGUSR2, save_times)
dist.init_process_group("gloo")
model, batch = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(128, 128)), torch.ones(512, 128)
optimizer = torch.optim.SGD(model.parameters(), 1e-6)
while True:
    optimizer.zero_grad()
    model(batch).mean().backward()
    optimizer.step()
    times.append(time.time())
    if len(times) == 1:
        os.write(1, f"process {os.getpid()} stepped at {times[0]}\n".encode())
