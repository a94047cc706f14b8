"""An image classifier under Lightning, with torchvision's generated images."""

import atexit
import itertools
import sys
import time

import lightning
import torch
from harness import FOREVER, STEP_SECS, STEPS, WORLD_SIZE, apply_timeout, inject, run, uses
from torchvision import datasets, transforms

CLASSES = 4
reads = itertools.count()


def decode(image):
    if inject("stuck-read", next(reads)):
        time.sleep(FOREVER)  # fault: stuck-read
    return transforms.functional.to_tensor(image)


class Classifier(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.layers = torch.nn.Sequential(torch.nn.Conv2d(3, CLASSES, 8), torch.nn.Flatten())

    def training_step(self, batch, step):
        apply_timeout(step)
        images, labels = batch
        if inject("bad-label", step):
            labels += CLASSES
        time.sleep(STEP_SECS)
        return torch.nn.functional.cross_entropy(self.layers(images), labels)  # fault: bad-label

    def on_save_checkpoint(self, checkpoint):
        if inject("slow-save"):
            time.sleep(2)

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.01)


def main():
    atexit.register(print, "tracker: finished uploading", file=sys.stderr)
    images = datasets.FakeData(STEPS * WORLD_SIZE, (3, 8, 8), CLASSES, decode)
    trainer = lightning.Trainer(accelerator="cpu", devices=WORLD_SIZE, strategy="ddp", max_epochs=1, logger=False)
    trainer.fit(Classifier(), torch.utils.data.DataLoader(images, num_workers=int(uses("workers"))))


if __name__ == "__main__":
    run(main)
