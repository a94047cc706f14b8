import torch
import torch.distributed as dist
from harness import RANK, uses

DEVICE = "cuda" if uses("nccl") else "cpu"


def set_up():
    if uses("nccl"):
        import simulated_device  # noqa: F401

        torch.cuda.set_device(RANK)
    dist.init_process_group("nccl" if uses("nccl") else "gloo")


def clean_up(wait):
    if wait:
        dist.barrier()
    dist.destroy_process_group()


def reduce_sum(value, group=None):
    dist.all_reduce(value, group=group)
    return value.item()


def share(value):
    dist.broadcast(value, 0)
    return value.item()
