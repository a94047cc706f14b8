import torch
from harness import inject

from segmenter import utils


def compute_losses(step):
    if inject("out-of-memory", step):
        raise torch.OutOfMemoryError("out of memory: tried to allocate 3 GiB")
    names = ["pixel", "mask"] if inject("extra-loss", step) else ["pixel"]
    # NCCL's barrier is an all_reduce of one float32, and must not pair with the reduction of a loss.
    return {name: torch.ones(1, dtype=torch.float16, device=utils.DEVICE) for name in names}


def parse_losses(losses):
    totals = {}
    for name, loss in losses.items():
        totals[name] = utils.reduce_sum(loss)
    return totals
