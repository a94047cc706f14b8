"""Gives a resumed epoch the order of rows that it has in an undisturbed run, and begins at the saved place in it."""

from __future__ import annotations

import sys
import weakref
from collections.abc import Callable
from functools import partial
from typing import Any

from .. import positions
from ..console import announce, interject
from ..stamps import Stamp, Stamper
from ..versions import is_trainer_before
from .streams import EmptyPass

REACHES_BATCH_SAMPLER_SINCE = (5, 17)
"""From this version on, Trainer also passes the epoch to a batch sampler that accelerate has wrapped."""
RESTORED = "restored the order of the rows in this epoch"


class DataOrder:
    """Create this before Trainer creates its DataLoader."""

    def __init__(self, stamper: Stamper, path: str) -> None:
        self._trainer = stamper.trainer
        self._path = path
        self._stamper = stamper
        self._loader: Any = None
        self._sampler: Any = None
        stamper.patches.after(self._trainer, "get_train_dataloader", partial(setattr, self, "_loader"))
        stamper.patches.after(self._trainer, "_get_train_sampler", partial(setattr, self, "_sampler"))

    def restore(self, saved: Any, stamp: Stamp | None) -> None:
        """Call this when Trainer has loaded the TrainerState ``saved``, and has yet to derive its place from it."""
        trainer = self._trainer
        if trainer.args.ignore_data_skip:
            return

        self._stamper.patches.wrap(sys.modules["transformers.trainer"], "skip_first_batches", self._skip_batches)
        if positions.is_stream(saved):
            self._stamper.patches.after_begin(trainer, partial(EmptyPass, self._stamper, self._path, saved, stamp))
            return

        self._replay_epochs(int(saved.epoch or 0))
        if stamp is not None and stamp.generator_state and not stamp.ends_pass:
            self._stamper.grouped_order.repeat(stamp.generator_state)
        self._correct_place(saved)

    def _replay_epochs(self, epochs: int) -> None:
        """Draw the orders of the finished epochs from GRPO's sampler, which in older versions of TRL has no epoch."""
        if epochs and type(self._sampler).__name__ == "RepeatSampler" and not hasattr(self._sampler, "set_epoch"):
            announce(self._trainer.args, RESTORED)
            for _ in range(epochs):
                next(iter(self._sampler), None)

    def _correct_place(self, saved: Any) -> None:
        """Show an old Trainer, until ``on_train_begin``, the step from which it derives the right place in the data."""
        trainer = self._trainer
        step = positions.choose_data_step(trainer, self._loader, saved)
        if step == saved.global_step:
            return

        def restore_step() -> None:
            trainer.state.global_step = saved.global_step
            trainer._globalstep_last_logged = saved.global_step

        announce(trainer.args, "restored the place in the data, which Trainer had miscounted")
        trainer.state.global_step = step
        self._stamper.patches.before_begin(trainer, restore_step)

    def _skip_batches(self, skip: Callable[..., Any], loader: Any, /, *args: Any, **kwargs: Any) -> Any:
        skipping = skip(loader, *args, **kwargs)
        if skipping is not loader and hasattr(loader, "iteration") and hasattr(type(skipping), "set_epoch"):
            # A reference cycle would keep the new loader's persistent workers alive.
            skipping.set_epoch = partial(_set_epoch, self._trainer.args, weakref.ref(skipping), loader)
        return skipping


def _set_epoch(args: Any, get_skipping: Callable[[], Any], loader: Any, epoch: int) -> None:
    """Replace that method of the loader that skips the trained batches.

    Before accelerate 1.15, that loader begins at epoch 0. It also hides the samplers behind one more wrapper, which
    does not pass the epoch on.
    """
    skipping = get_skipping()
    type(skipping).set_epoch(skipping, epoch)
    _reach_batch_sampler(skipping, epoch)
    uncorrected = _read_epochs(loader)

    skipping.iteration = max(epoch, loader.iteration)
    loader.set_epoch(skipping.iteration)
    _reach_batch_sampler(loader, skipping.iteration)
    if _read_epochs(loader) != uncorrected:
        interject(args, RESTORED)


def _reach_batch_sampler(loader: Any, epoch: int) -> None:
    wrapped: Any = getattr(loader.batch_sampler, "batch_sampler", None)
    if hasattr(wrapped, "set_epoch") and not is_trainer_before(REACHES_BATCH_SAMPLER_SINCE):
        wrapped.set_epoch(epoch)


def _read_epochs(loader: Any) -> list[int]:
    """Return the integers in the objects that shuffle. Each may have its own name for the epoch."""
    outer = loader.batch_sampler
    inner = getattr(outer, "batch_sampler", None)
    parts = (loader.dataset, outer, inner, getattr(outer, "sampler", None), getattr(inner, "sampler", None))
    return [value for part in parts for value in getattr(part, "__dict__", {}).values() if type(value) is int]
