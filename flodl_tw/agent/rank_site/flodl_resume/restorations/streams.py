"""Continues a dataset without a length from a checkpoint that ended a pass over it.

An undisturbed run calls ``on_epoch_end`` there, and begins pass N + 1 at the first row. A resumed Trainer instead skips
the batches of all earlier steps in its epoch 0, finds that epoch empty, calls ``on_epoch_end``, and begins epoch 1.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from ..console import interject
from ..positions import get_loader
from ..stamps import Stamp, Stamper


class EmptyPass:
    """The resumed epoch, if it turns out to be empty. ``saved`` and ``stamp`` are those of the checkpoint ``path``."""

    def __init__(self, stamper: Stamper, path: str, saved: Any, stamp: Stamp | None) -> None:
        trainer = stamper.trainer
        self._trainer = trainer
        self._path = path
        self._step = saved.global_step
        self._stamper = stamper
        self._follows_epoch_end = trainer.args.save_strategy == "epoch" if stamp is None else stamp.follows_epoch_end
        uncounted_passes = 0 if stamp is None else stamp.uncounted_passes
        self._last_pass = uncounted_passes + int(saved.epoch or 0)
        # The program's on_train_begin may have reset the step. If the next pass is empty too, Trainer is right to stop.
        if trainer.state.global_step == saved.global_step:
            stamper.uncounted_passes = uncounted_passes
            stamper.patches.wrap_once(trainer.callback_handler, "on_epoch_end", self._end_epoch)

    def _end_epoch(self, on_epoch_end: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        trainer = self._trainer
        if trainer.state.global_step != self._step:
            return on_epoch_end(*args, **kwargs)

        dataset = getattr(get_loader(trainer), "dataset", None)
        is_misnumbered = self._last_pass and hasattr(dataset, "__dict__") and hasattr(dataset, "set_epoch")
        if is_misnumbered or self._follows_epoch_end or trainer.control.should_training_stop:
            interject(trainer.args, "restored the place in the data, which is the end of a pass")
        if is_misnumbered:
            self._stamper.patches.wrap(dataset, "set_epoch", self._set_epoch)

        # Before 4.57, Trainer would take this for the end of all data, and report a success.
        trainer.control.should_training_stop = False
        # Some versions load this only with the first batch.
        trainer._load_rng_state(self._path)

        if not self._follows_epoch_end:
            return on_epoch_end(*args, **kwargs)
        # restore_callback_states_from_checkpoint restores this flag as the last save had it.
        trainer.control.should_save = False
        return trainer.control

    def _set_epoch(self, set_epoch: Callable[[int], Any], epoch: int) -> Any:
        """Tell the dataset the true number of the pass, by which it may shuffle."""
        self._stamper.uncounted_passes = self._last_pass
        return set_epoch(epoch + self._last_pass)
