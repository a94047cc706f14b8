"""An MLP under FSDP2, with distributed checkpoints."""

import errno
import os
import time

import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from harness import FOREVER, RANK, STEP_SECS, STEPS, WORLD_SIZE, apply_timeout, inject, run
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard


class Block(torch.nn.Linear):
    def forward(self, hidden, step):
        if inject("stuck-forward", step):
            time.sleep(FOREVER)  # fault: stuck-forward
        if inject("bad-dtype", step):
            hidden = hidden.double()
        return super().forward(hidden).relu()  # fault: bad-dtype


class Model(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.block, self.head = Block(6, 6), torch.nn.Linear(6, 6)

    def forward(self, batch, step):
        return self.head(self.block(batch, step))


class Writer(dcp.FileSystemWriter):
    def write_data(self, plan, planner):
        if inject("disk-full"):
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))  # fault: disk-full
        if inject("slow-disk"):
            time.sleep(2)
        return super().write_data(plan, planner)


def main():
    dist.init_process_group("gloo")
    mesh, model = init_device_mesh("cpu", (WORLD_SIZE,)), Model()
    fully_shard(model.block, mesh=mesh)
    fully_shard(model, mesh=mesh)
    optimizer = torch.optim.SGD(model.parameters(), 0.01)
    for step in range(STEPS):
        apply_timeout(step)
        model(torch.randn(4, 6), step).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
        time.sleep(STEP_SECS)
    try:
        dcp.save(model.state_dict(), storage_writer=Writer("checkpoint"))
    finally:
        time.sleep(RANK)  # A failed save raises on every rank. Without this, their order is a race.
    dist.destroy_process_group()


if __name__ == "__main__":
    run(main)
