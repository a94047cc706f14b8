"""Rank 1 works or sleeps until rank 0 times out. Rank 0 then keeps printing for a while before it fails.

usage: late_rank.py {work,sleep}
"""

import sys
import time
from datetime import timedelta

import torch
import torch.distributed as dist

dist.init_process_group("gloo")
dist.barrier()
group = dist.new_group(timeout=timedelta(seconds=12))
for _ in range(20):
    dist.all_reduce(torch.ones(1), group=group)
    time.sleep(0.1)
if dist.get_rank() == 1:
    while sys.argv[1] == "work":
        print("evaluating", flush=True)
        time.sleep(0.5)
    time.sleep(3600)
try:
    dist.all_reduce(torch.ones(1), group=group)
finally:
    for _ in range(10):
        print("cleaning up", flush=True)
        time.sleep(0.5)
