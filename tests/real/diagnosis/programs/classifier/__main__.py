import lightning
from harness import WORLD_SIZE, run, uses
from lightning.pytorch.callbacks import OnExceptionCheckpoint, TQDMProgressBar

from classifier.data import Pictures
from classifier.model import Classifier


def main():
    callbacks = [TQDMProgressBar()]
    if uses("save-on-error"):
        callbacks.append(OnExceptionCheckpoint("."))
    trainer = lightning.Trainer(
        accelerator="cpu", devices=WORLD_SIZE, strategy="ddp", max_epochs=1, logger=False, callbacks=callbacks
    )
    trainer.fit(Classifier(), Pictures())


run(main)
