"""Applies a benchmark's ``--device`` in a rank. Importing this module does not import torch."""

import os

DEVICE_VARIABLE = "BENCHMARK_DEVICE"
SHARING_VARIABLE = "BENCHMARK_SHARES_GPU"
DEVICE = os.environ.get(DEVICE_VARIABLE, "cpu")
IS_CUDA = DEVICE == "cuda"
BACKEND = "nccl" if IS_CUDA else "gloo"


def share_gpu() -> None:
    """If there are too few GPUs, make this rank pose as a host of its own, whose only GPU is the first."""
    if SHARING_VARIABLE not in os.environ:
        return

    # The frameworks take the GPU's index from LOCAL_RANK.
    os.environ["LOCAL_RANK"] = "0"
    os.environ["LOCAL_WORLD_SIZE"] = "1"
    os.environ["GROUP_RANK"] = os.environ["RANK"]
    # NCCL refuses two ranks of one host on the same GPU. In os.environ, the variable would rule out a warm start.
    os.putenv("NCCL_HOSTID", f"rank-{os.environ['RANK']}")


def select_gpu() -> None:
    """Make this rank's GPU the current device, if it has one."""
    import torch

    if IS_CUDA:
        torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))


def wait_for_gpu() -> None:
    import torch

    if IS_CUDA:
        torch.cuda.synchronize()
