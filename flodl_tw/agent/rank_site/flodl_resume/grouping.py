"""Makes ``group_by_length`` draw each later epoch's order from the seed and the epoch, so that a resume repeats it.

Trainer uses torch's global generator, whose state at the start of an epoch is in no checkpoint. A resume already
repeats the order of the first epoch.
"""

from __future__ import annotations

import weakref
from collections.abc import Callable
from typing import Any

import torch

from .positions import get_loader


def seed_later_epochs(trainer: Any, create_sampler: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    """Wrap ``Trainer._get_train_sampler``."""
    sampler = create_sampler(*args, **kwargs)
    if type(sampler).__name__ != "LengthGroupedSampler" or sampler.generator is not None:
        return sampler

    seed = trainer.args.seed if trainer.args.data_seed is None else trainer.args.data_seed
    # A class is freed only by the garbage collector, and must not keep the model in memory.
    get_trainer = weakref.ref(trainer)

    # With a method set_epoch, accelerate would no longer call that of the dataset.
    class SeededSampler(type(sampler)):  # type: ignore[misc]
        def __iter__(self) -> Any:
            owner = get_trainer()
            loader = None if owner is None else get_loader(owner)
            if epoch := getattr(loader, "iteration", 0):
                self.generator = torch.Generator().manual_seed(seed + epoch)
            return super().__iter__()

    sampler.__class__ = SeededSampler
    return sampler
