"""Meet the other ranks through the store. Then rank 1 raises in round 0, and every later round runs rank.py."""

import os
import runpy

import torch.distributed as dist

dist.init_process_group("gloo")
dist.barrier()
if (dist.get_rank(), os.environ["TORCHELASTIC_RESTART_COUNT"]) == (1, "0"):
    raise ValueError("confidential row")
runpy.run_path("rank.py")
dist.destroy_process_group()
