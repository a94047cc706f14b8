"""What the programs do differently on a real GPU, on the simulated device and on CPUs. Each rank sees one GPU."""

import hashlib
import os
import sys
import time
from datetime import timedelta
from functools import cache

import torch
import torch.distributed as dist

KIND = os.environ["CHECKED_DEVICE"]
IS_SIMULATED = KIND == "simulated"
TYPE = "cpu" if KIND == "cpu" else "cuda"
RANK = int(os.environ["RANK"])
CALIBRATION_CYCLES = 10**9

if IS_SIMULATED:
    import simulated_device


def init(timeout: timedelta | None = None) -> None:
    if TYPE == "cuda":
        torch.cuda.set_device(0)
    dist.init_process_group("nccl" if TYPE == "cuda" else "gloo", timeout=timeout)


def spin_like_cuda() -> None:
    """Make waits use a whole core, as a real GPU's always do. Until then, the simulated device spares the CPUs."""
    if IS_SIMULATED:
        simulated_device.enable_spinning()


def communicate(value: torch.Tensor, steps: int) -> None:
    """Take steps for long enough that the probe sees them."""
    for _ in range(steps):
        dist.all_reduce(value, dist.ReduceOp.MAX)
        value[0].item()
        time.sleep(0.25)


@cache
def measure_clock() -> float:
    """Return the GPU's cycles per second. Its clock also runs while other processes have their turn."""
    if IS_SIMULATED:
        return 0
    # The first kernel also wakes the GPU from its idle clock rate.
    for _ in range(2):
        torch.cuda.synchronize()
        started_at = time.monotonic()
        torch.cuda._sleep(CALIBRATION_CYCLES)
        torch.cuda.synchronize()
    return CALIBRATION_CYCLES / (time.monotonic() - started_at)


def enqueue_kernel(secs: float) -> None:
    """Keep the GPU busy for about ``secs``, without waiting for it."""
    if IS_SIMULATED:
        simulated_device.enqueue_kernel(secs)
    else:
        torch.cuda._sleep(round(secs * measure_clock()))


def enqueue_bad_index() -> None:
    if IS_SIMULATED:
        place = "/pytorch/aten/src/ATen/native/cuda/Indexing.cu:1515: indexSelectSmallIndex"
        print(f"{place}: block: [0,0,0], thread: [0,0,0] Assertion `srcIndex < size` failed.", file=sys.stderr)
        simulated_device.enqueue_fault(simulated_device.CUDA_ASSERT)
    else:
        torch.nn.functional.embedding(torch.tensor([4], device=TYPE), torch.zeros(4, 8, device=TYPE))


def enqueue_illegal_access() -> None:
    if IS_SIMULATED:
        simulated_device.enqueue_fault(simulated_device.CUDA_ILLEGAL_ADDRESS)
    else:
        valid = torch.zeros(16, device=TYPE)
        unmapped = torch._C._construct_storage_from_data_pointer(valid.data_ptr() + (1 << 42), valid.device, 64)
        valid.new_empty(0).set_(unmapped).fill_(1)


def capture_all_reduce(value: torch.Tensor, during=lambda: None) -> torch.cuda.CUDAGraph:
    """Return a graph whose collective torch neither counts nor records when it is replayed."""
    torch.cuda.synchronize()
    # The watchdog of an older torch breaks a capture by querying the events of earlier collectives.
    time.sleep(0.5)
    graph = torch.cuda.CUDAGraph()
    with torch.cuda.graph(graph):
        dist.all_reduce(value, dist.ReduceOp.MAX)
        during()
    return graph


def print_weights(model: torch.nn.Module) -> None:
    digest = hashlib.sha256()
    for parameter in model.parameters():
        local = parameter.to_local() if hasattr(parameter, "to_local") else parameter
        values = local.detach().float().cpu()
        # Any two trainings that ended in NaN would have the same digest.
        assert values.isfinite().all()
        digest.update(repr(values.tolist()).encode())
    print(f"weights of rank {RANK}: {digest.hexdigest()[:16]}")
