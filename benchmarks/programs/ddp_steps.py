"""DDP training for startup.py and probe.py. On the CPU, it is CPU-bound.

Each rank prints its PID and the time after its first step. A rank writes every step's end time to the file ``steps``
when it receives SIGUSR2. SIGUSR1 delays a rank by 10 ms.
"""

import os
import signal
import time
from pathlib import Path

import torch
import torch.distributed as dist
from first_step import report_first_step
from rank_device import BACKEND, DEVICE, select_gpu, share_gpu, wait_for_gpu

times: list[float] = []


def save_times(*_: object) -> None:
    Path("steps.part").write_text(" ".join(map(str, times)))
    os.rename("steps.part", "steps")


signal.signal(signal.SIGUSR1, lambda *_: time.sleep(0.01))
signal.signal(signal.SIGUSR2, save_times)
share_gpu()
select_gpu()
dist.init_process_group(BACKEND)
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(128, 128, device=DEVICE))
batch = torch.ones(512, 128, device=DEVICE)
optimizer = torch.optim.SGD(model.parameters(), 1e-6)
while True:
    optimizer.zero_grad()
    model(batch).mean().backward()
    optimizer.step()
    wait_for_gpu()
    times.append(time.time())
    if len(times) == 1:
        report_first_step(times[0])
