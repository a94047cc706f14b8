"""Report how the rank started after a collective on NCCL. The first round continues until a rank is killed."""

import json
import os
import sys

import simulated_device

report = {"is_warm": "torch" in sys.modules, "had_cuda": simulated_device.is_initialized(), "pid": os.getpid()}

import torch  # noqa: E402
import torch.distributed as dist  # noqa: E402


def step():
    loss = torch.ones(1, device="cuda")
    simulated_device.enqueue_kernel(0.1)
    dist.all_reduce(loss)
    loss.item()


torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))
dist.init_process_group("nccl")
step()
print(json.dumps({**report, "rank": dist.get_rank(), "has_cuda": simulated_device.is_initialized()}), flush=True)
while os.environ["TORCHELASTIC_RESTART_COUNT"] == "0":
    step()
dist.destroy_process_group()
