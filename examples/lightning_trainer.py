"""Regression under Lightning's Trainer. It resumes after a crash, and loses no step to a planned stop.

usage: flodl-tw launch --nproc-per-node 2 --max-restarts 3 examples/lightning_trainer.py [--checkpoint DIR] [--steps N]
"""

import argparse
import itertools
import os
import signal
import sys
import uuid
from collections.abc import Iterator
from pathlib import Path

import lightning
import torch
import torch.distributed as dist

GLOBAL_BATCH = 96
SAVE_EVERY = 20


class Regression(lightning.LightningModule):
    def __init__(self) -> None:
        super().__init__()
        self.layers = torch.nn.Sequential(torch.nn.Linear(2, 64), torch.nn.Tanh(), torch.nn.Linear(64, 1))

    def train_dataloader(self) -> Iterator[torch.Tensor]:
        """Derive each batch from its step. A resumed DataLoader would repeat the epoch's first batches."""
        for step in itertools.count(self.global_step):
            points = torch.rand(GLOBAL_BATCH, 2, generator=torch.Generator().manual_seed(step))
            yield points[self.global_rank :: self.trainer.world_size]

    def training_step(self, points: torch.Tensor) -> torch.Tensor:
        loss = torch.nn.functional.mse_loss(self.layers(points), torch.sin(3 * points[:, :1]) * points[:, 1:])
        self.log("loss", loss, prog_bar=True)
        return loss

    def configure_optimizers(self) -> torch.optim.Optimizer:
        return torch.optim.Adam(self.parameters(), 0.01)


class AgreedStop(lightning.pytorch.callbacks.Checkpoint):
    """Saves regularly. If any rank receives SIGTERM or SIGINT, all save and exit after the same step."""

    def __init__(self, path: Path) -> None:
        self.path, self.signals = path, []

    def on_train_start(self, trainer: lightning.Trainer, module: lightning.LightningModule) -> None:
        # This replaces Lightning's SIGTERM handler, which issues a collective wherever the signal happens to arrive.
        for stop_signal in (signal.SIGTERM, signal.SIGINT):
            signal.signal(stop_signal, lambda number, frame: self.signals.append(number))
        self.step = trainer.global_step
        if trainer.is_global_zero:
            for part in self.path.parent.glob(f"{self.path.stem}.*.part"):
                part.unlink()  # A crash interrupted this save.

    def on_train_batch_end(self, trainer: lightning.Trainer, *args: object) -> None:
        if trainer.global_step == self.step:
            return  # Gradients are still accumulating.
        self.step = trainer.global_step
        should_stop = trainer.strategy.reduce_boolean_decision(bool(self.signals), all=False)
        if should_stop or self.step % SAVE_EVERY == 0 or self.step == trainer.max_steps:
            # Lightning moves the file from the temporary directory, which is not atomic across file systems.
            part = self.path.with_suffix(f".{uuid.uuid4().hex}.part")
            trainer.save_checkpoint(part)
            if trainer.is_global_zero:
                part.replace(self.path)
        if should_stop:
            sys.exit(128 + signal.SIGTERM)  # Status 0 would mean that training has finished.


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("--checkpoint", type=Path, default="checkpoints/lightning", help="a shared directory")
    parser.add_argument("--steps", type=int, default=200)
    options = parser.parse_args()
    path = options.checkpoint / "last.ckpt"
    lightning.seed_everything(0)
    trainer = lightning.Trainer(
        strategy="ddp",
        devices=int(os.environ["LOCAL_WORLD_SIZE"]),
        num_nodes=int(os.environ["GROUP_WORLD_SIZE"]),  # This can change with every restart.
        max_steps=options.steps,
        callbacks=[AgreedStop(path)],
        logger=False,
    )
    trainer.fit(Regression(), ckpt_path=path if path.exists() else None)
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
