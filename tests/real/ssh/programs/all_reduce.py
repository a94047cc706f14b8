"""Sum over gloo and write the result to ./sum.RANK. Rank 1 raises in round 0, and rank 0 hangs in round 1."""

import os
import time
from pathlib import Path

import torch
import torch.distributed as dist

dist.init_process_group("gloo")
rank, restarts = dist.get_rank(), int(os.environ["TORCHELASTIC_RESTART_COUNT"])
total = torch.tensor([rank + 1])
dist.all_reduce(total)
if (rank, restarts) == (1, 0):
    raise RuntimeError("simulated bad batch")
if (rank, restarts) == (0, 1):
    time.sleep(3600)
dist.barrier()
Path(f"sum.{rank}").write_text(f"{total.item()} in round {restarts}")
dist.destroy_process_group()
