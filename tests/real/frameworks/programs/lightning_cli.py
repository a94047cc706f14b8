"""A LightningCLI program that knows nothing of resuming. It prints its steps, and crashes in step 7 of round 0."""

import os

import lightning
import torch
from lightning.pytorch.cli import LightningCLI


class Model(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.layer = torch.nn.Linear(4, 1)

    def training_step(self, batch):
        if self.global_rank == 0:
            print(f"step {self.global_step}")
            if self.global_step == 7 and os.environ["TORCHELASTIC_RESTART_COUNT"] == "0":
                raise RuntimeError("injected fault")
        return self.layer(batch).square().mean()

    def train_dataloader(self):
        return torch.utils.data.DataLoader(torch.ones(6, 4))

    def configure_optimizers(self):
        return torch.optim.Adam(self.parameters())


LightningCLI(Model, trainer_defaults={"accelerator": "cpu", "max_epochs": 4, "enable_progress_bar": False})
