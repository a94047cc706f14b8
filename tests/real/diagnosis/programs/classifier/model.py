import time

import lightning
import torch
from harness import STEP_SECS, apply_timeout, inject, uses

from classifier.data import CLASSES


def compute_loss(logits, labels):
    return torch.nn.functional.cross_entropy(logits, labels)


class Classifier(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.head = torch.nn.Linear(8, CLASSES)
        if inject("spare-layer"):
            self.teacher = torch.nn.Linear(8, CLASSES)

    def training_step(self, batch, step):
        apply_timeout(step)
        time.sleep(STEP_SECS)
        images, labels = batch
        loss = compute_loss(self.head(images), labels)
        if uses("epoch-metric"):
            inject("epoch-metric", step)
            self.log("loss", loss, on_step=False, on_epoch=True, sync_dist=True)
        return loss

    def on_train_epoch_end(self):
        if uses("epoch-metric"):
            self.print(self.all_gather(self.head.bias.detach()))

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.01)
