"""Sum over gloo and write the result to ./sum.RANK. The last rank raises in the first round."""

import os
from pathlib import Path

import torch
import torch.distributed as dist

dist.init_process_group("gloo")
rank = dist.get_rank()
total = torch.tensor([rank + 1])
dist.all_reduce(total)
if rank == dist.get_world_size() - 1 and os.environ["TORCHELASTIC_RESTART_COUNT"] == "0":
    raise RuntimeError("simulated bad batch")
dist.barrier()
Path(f"sum.{rank}").write_text(f"{total.item()} in round {os.environ['TORCHELASTIC_RESTART_COUNT']}")
dist.destroy_process_group()
