"""A job on several hosts, on Gloo or NCCL. At one step, the runner breaks the machine and a rank shows the symptom."""

import os
import signal
import socket
import time
from pathlib import Path

import torch
import torch.distributed as dist
from harness import FOREVER, RANK, STEP_SECS, STEPS, apply_timeout, inject, run, uses, wait_for_fault

HOST = Path(socket.gethostname())
CHECKPOINTS = HOST / "checkpoints"


def exhaust_memory():
    # Twice the cgroup's limit, so that the machine is safe if the limit is missing.
    return [b"x" * (16 << 20) for _ in range(96)]


class Samples(torch.utils.data.Dataset):
    def __len__(self):
        return STEPS

    def __getitem__(self, index):
        if inject("loader-oom", index):
            exhaust_memory()
        return torch.ones(4)


def run_on_host(step):
    if inject("diverged", step):
        raise FloatingPointError(f"loss diverged at step {step}")  # fault: diverged
    if inject("deadlock", step):
        time.sleep(FOREVER)  # fault: deadlock
    if inject("slow-step", step):
        time.sleep(3)
    if inject("killed", step):
        os.kill(os.getpid(), signal.SIGKILL)
    if inject("rank-oom", step):
        exhaust_memory()
    if inject("large-save", step):
        torch.save(torch.ones(1 << 20), CHECKPOINTS / "model.pt")  # fault: large-save
    if inject("many-saves", step):
        for shard in range(100):
            torch.save(shard, CHECKPOINTS / f"shard-{shard}.pt")  # fault: many-saves


def run_on_device(step):
    import simulated_device as device

    if inject("stuck-kernel", step):
        device.enqueue_kernel(FOREVER)
    if inject("launch-failure", step) or (uses("shared") and Path("broken").exists()):
        device.set_cuda_error(device.CUDA_LAUNCH_FAILURE)
    if inject("illegal-address", step):
        device.set_cuda_error(device.CUDA_ILLEGAL_ADDRESS)


def open_devices():
    """Leave the traces of a real CUDA context and of NCCL's InfiniBand transport."""
    index = int(os.environ["LOCAL_RANK"])
    torch.cuda.set_device(index)
    # In a container with its own PID namespace, nvidia-smi often lists no processes.
    if not uses("container"):
        (HOST / f"bin/process-{index}-{os.getpid()}").touch()
    os.open("/dev/infiniband/uverbs0", os.O_RDWR)


def main():
    with open(f"rounds-{RANK}", "a") as rounds:
        rounds.write("x")
    if uses("nccl"):
        open_devices()
    dist.init_process_group("nccl" if uses("nccl") else "gloo")
    loss = torch.ones(1, device="cuda" if uses("nccl") else "cpu")
    for step, _ in enumerate(torch.utils.data.DataLoader(Samples(), num_workers=int(uses("loader-oom")))):
        apply_timeout(step)
        wait_for_fault(step)
        run_on_host(step)
        if uses("nccl"):
            run_on_device(step)
        dist.all_reduce(loss)
        loss.item()
        time.sleep(STEP_SECS)
    dist.destroy_process_group()


if __name__ == "__main__":
    run(main)
