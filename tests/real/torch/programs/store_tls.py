"""Sum the ranks, and report whether the store refuses a client without TLS. Rank 1 crashes in round 0.

usage: store_tls.py TIMEOUT_SECS
"""

import json
import os
import sys
from datetime import timedelta

import torch
import torch.distributed as dist


def is_encrypted():
    for name in [name for name in os.environ if name.startswith("TORCH_TCPSTORE_TLS_")]:
        del os.environ[name]
    try:
        dist.TCPStore(os.environ["MASTER_ADDR"], int(os.environ["MASTER_PORT"]), timeout=timedelta(seconds=5))
    except dist.DistError as error:
        return "Server requires TLS" in str(error)
    return False


dist.init_process_group("gloo", timeout=timedelta(seconds=float(sys.argv[1])))
rank = dist.get_rank()
round_number = int(os.environ["TORCHELASTIC_RESTART_COUNT"])
if (rank, round_number) == (1, 0):
    raise ValueError("corrupt batch")
total = torch.tensor(rank + 1)
dist.all_reduce(total)
print(json.dumps({"rank": rank, "round": round_number, "sum": int(total), "is_encrypted": is_encrypted()}), flush=True)
dist.barrier()
os._exit(0)
