"""Trains a small model with dropout in the way that its argument names, and prints a digest of its weights."""

import sys
import time

import device
import torch
import torch.distributed as dist
from torch import nn

STEPS = 20
WIDTH = 64
STEP_SECS = 0.15
"""Stretches the training over several polls of the probe."""


def create_model():
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(WIDTH, 4 * WIDTH), nn.GELU(), nn.Dropout(0.1), nn.Linear(4 * WIDTH, WIDTH))
    torch.manual_seed(1 + device.RANK)
    return model


def compute_loss(model, batch):
    time.sleep(STEP_SECS)
    return nn.functional.mse_loss(model(batch), batch.flip(1))


def shard(model):
    from torch.distributed.fsdp import fully_shard

    return fully_shard(model, mesh=dist.init_device_mesh(device.TYPE, (dist.get_world_size(),)))


def compile_model(model):
    backend = "inductor" if device.KIND == "cuda" else "aot_eager"
    return torch.compile(nn.parallel.DistributedDataParallel(model), backend=backend)


def train(wrap):
    device.init()
    model = wrap(create_model().to(device.TYPE))
    optimizer = torch.optim.AdamW(model.parameters())
    for _ in range(STEPS):
        optimizer.zero_grad()
        compute_loss(model, torch.randn(32, WIDTH, device=device.TYPE)).backward()
        optimizer.step()
    return model


def train_with_lightning():
    import lightning

    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.model = create_model()

        def training_step(self, batch):
            return compute_loss(self.model, batch)

        def configure_optimizers(self):
            return torch.optim.AdamW(self.parameters())

    module = Module()
    quiet = {"logger": False, "enable_checkpointing": False, "enable_progress_bar": False}
    trainer = lightning.Trainer(accelerator=device.TYPE, devices=1, num_nodes=2, strategy="ddp", max_epochs=1, **quiet)
    trainer.fit(module, torch.utils.data.DataLoader(torch.randn(64 * STEPS, WIDTH), batch_size=32))
    return module


WAYS = {
    "ddp": lambda: train(nn.parallel.DistributedDataParallel),
    "fsdp2": lambda: train(shard),
    "compile": lambda: train(compile_model),
    "lightning": train_with_lightning,
}

torch.use_deterministic_algorithms(True)
device.print_weights(WAYS[sys.argv[1]]())
dist.barrier()
dist.destroy_process_group()
