import time

import torch
from harness import STEP_SECS, STEPS, WORLD_SIZE, apply_timeout, inject
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.utils.checkpoint import checkpoint

from pretrain import layers, parallel


def read_batches():
    for step in range(STEPS):
        apply_timeout(step)
        time.sleep(STEP_SECS)
        yield step, torch.randn(8 if inject("long-batch", step) else 4, 8)


def sum_gradients(model):
    for parameter in model.parameters():
        parallel.add_up(parameter.grad)


def train_split(group):
    model = layers.SplitLinear(group)
    optimizer = torch.optim.SGD(model.parameters(), 0.01)
    for step, batch in read_batches():
        is_over_budget = inject("recompute", step)
        output = checkpoint(model, batch, use_reentrant=False) if is_over_budget else model(batch)
        output.sum().backward()
        sum_gradients(model)
        optimizer.step()
        optimizer.zero_grad()


def try_microbatches(model, microbatches):
    out_of_memory = torch.zeros(1)
    try:
        for microbatch in microbatches:
            loss = model(microbatch).sum()
            loss.backward()
    except torch.OutOfMemoryError:
        out_of_memory += 1
    return not parallel.add_up(out_of_memory)


def train_sharded():
    mesh = init_device_mesh("cpu", (WORLD_SIZE,))
    model = torch.nn.Sequential(layers.Block(8, 8), layers.Block(8, 8))
    for module in (*model, model):
        fully_shard(module, mesh=mesh)
    count = 1
    for _, batch in read_batches():
        while not try_microbatches(model, batch.chunk(count)):
            count *= 2
