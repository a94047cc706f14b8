"""A real gloo rank with loader workers, for ``hangs.py``. It trains until the file PAUSE exists, and then sleeps.

usage: paused_ranks.py WORKERS PAUSE
"""

import os
import sys
import time

import torch
import torch.distributed as dist

batches = iter(torch.utils.data.DataLoader(torch.ones(100_000, 4), num_workers=int(sys.argv[1])))
dist.init_process_group("gloo")
dist.barrier()
print("ready", flush=True)
while not os.path.exists(sys.argv[2]):
    dist.all_reduce(next(batches))
    time.sleep(0.2)
time.sleep(3600)
