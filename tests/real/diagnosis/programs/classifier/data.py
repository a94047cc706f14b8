import lightning
import torch
from harness import STEPS, inject

CLASSES = 4
SCALES = (0.5, 1.0)


class Augmented:
    def __init__(self):
        self.images = torch.randn(STEPS, 8)

    def __getitem__(self, index):
        choice = len(SCALES) if inject("bad-scale", index) else index % len(SCALES)
        label = CLASSES if inject("bad-label", index) else index % CLASSES
        return self.images[index] * SCALES[choice], label


class Stream(torch.utils.data.IterableDataset):
    def __iter__(self):
        # Python takes any IndexError from __getitem__ for the end of the sequence.
        return iter(Augmented())


class Pictures(lightning.LightningDataModule):
    def train_dataloader(self):
        return torch.utils.data.DataLoader(Stream())
