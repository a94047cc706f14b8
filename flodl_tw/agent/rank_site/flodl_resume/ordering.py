"""Gives a resumed epoch the order of rows that it has in an undisturbed run."""

from __future__ import annotations

import sys
import weakref
from collections.abc import Callable
from contextlib import AbstractContextManager
from functools import partial
from typing import Any

from .versions import is_trainer_before
from .wrapping import wrap_method

REACHES_BATCH_SAMPLER_SINCE = (5, 17)
"""From this version on, Trainer also passes the epoch to a batch sampler that accelerate has wrapped."""


def keep_epoch() -> AbstractContextManager[None]:
    """Return a context in which the DataLoader that skips the trained batches knows its epoch."""
    return wrap_method(sys.modules["transformers.trainer"], "skip_first_batches", _skip_batches)


def _skip_batches(skip: Callable[..., Any], loader: Any, /, *args: Any, **kwargs: Any) -> Any:
    skipping = skip(loader, *args, **kwargs)
    if skipping is not loader and hasattr(loader, "iteration") and hasattr(skipping, "iteration"):
        # Before accelerate 1.15, the new loader begins at epoch 0.
        skipping.iteration = loader.iteration
        # It also hides the samplers behind one more wrapper, which does not pass the epoch on. A reference cycle would
        # keep its persistent workers alive.
        skipping.set_epoch = partial(_set_epoch, weakref.proxy(skipping), loader)
    return skipping


def _set_epoch(skipping: Any, loader: Any, epoch: int) -> None:
    skipping.iteration = epoch
    loader.set_epoch(epoch)

    wrapped: Any = getattr(loader.batch_sampler, "batch_sampler", None)
    if hasattr(wrapped, "set_epoch") and not is_trainer_before(REACHES_BATCH_SAMPLER_SINCE):
        wrapped.set_epoch(epoch)


def replay_epochs(sampler: Any, epochs: int) -> None:
    """Draw the orders of the finished epochs from the sampler of GRPO, which in older versions of TRL has no epoch."""
    if type(sampler).__name__ == "RepeatSampler" and not hasattr(sampler, "set_epoch"):
        for _ in range(epochs):
            next(iter(sampler), None)
