"""A training loop on NCCL. The simulated device computes nothing, so a timed kernel stands for the model."""

import time

import simulated_device as device
import torch
import torch.distributed as dist
from harness import FOREVER, RANK, STEP_SECS, STEPS, apply_timeout, get_timeout, inject, run, uses


def set_up():
    inject("invalid-device")
    torch.cuda.set_device(RANK)  # fault: invalid-device
    if inject("absent"):
        time.sleep(FOREVER)  # fault: absent
    dist.init_process_group("nccl", timeout=get_timeout() if uses("absent") else None)
    if uses("fake-group"):
        from torch.testing._internal.distributed import fake_pg  # noqa: F401  Registers the backend.

        dist.new_group(backend="fake")
    dist.barrier()


def load_batch(step):
    if inject("stuck-read", step):
        time.sleep(FOREVER)  # fault: stuck-read
    if inject("corrupt-sample", step):
        raise ValueError(f"corrupt sample {step}")  # fault: corrupt-sample
    return torch.empty(1 << 34 if inject("out-of-memory", step) else 8, device="cuda")  # fault: out-of-memory


def compute(step):
    device.enqueue_kernel(STEP_SECS)
    if inject("stuck-kernel", step):
        device.enqueue_kernel(FOREVER)
    if inject("long-kernel", step):
        device.enqueue_kernel(2.5)


def enqueue_odd_collective(loss):
    if uses("size"):
        dist.all_reduce(torch.empty(3, device="cuda"))
    elif uses("dtype"):
        dist.all_reduce(torch.empty(1, dtype=torch.float16, device="cuda"))
    else:
        dist.broadcast(loss, 0)
    loss.item()  # fault: mismatch


def communicate(loss, step):
    if inject("mismatch", step):
        enqueue_odd_collective(loss)
    elif not inject("pipeline"):
        dist.all_reduce(loss)
    elif RANK == 0:
        dist.send(loss, 1)
    else:
        dist.recv(loss, 0)
    if inject("ecc", step):
        device.set_cuda_error(device.CUDA_ECC)
        time.sleep(2)  # Let the watchdog find the error before the main thread does.
    if inject("network-error", step):
        device.set_nccl_error(device.NCCL_SYSTEM_ERROR)


def main():
    set_up()
    loss = torch.ones(1, device="cuda")
    for step in range(STEPS):
        apply_timeout(step)
        load_batch(step)
        compute(step)
        communicate(loss, step)
        if uses("save") and RANK == 0:
            torch.save(loss, "model.pt")  # Holds the GIL while it waits for the device.
        if RANK == 0 or step % 10 == 9 or not uses("rank-0-logs"):
            loss.item()  # fault: stuck-kernel
    dist.destroy_process_group()


if __name__ == "__main__":
    run(main)
