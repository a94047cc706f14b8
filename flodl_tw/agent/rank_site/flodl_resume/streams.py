"""Continues a dataset without a length from a checkpoint that ended a pass over it.

Trainer skips the batches of all earlier steps in its epoch 0. That leaves this epoch empty, and epoch 1 then begins at
the first row, as it should.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from typing import Any

from .positions import get_loader
from .stamps import Stamp, Stamper
from .wrapping import wrap_method


class EmptyPass:
    """The resumed epoch, if it turns out to be empty. ``saved`` and ``stamp`` are those of the checkpoint ``path``."""

    def __init__(self, trainer: Any, path: str, saved: Any, stamp: Stamp | None, stamper: Stamper) -> None:
        self._trainer = trainer
        self._path = path
        self._step = saved.global_step
        self._stamper = stamper
        self._stack = ExitStack()
        self._has_ended = False
        self._follows_epoch_end = trainer.args.save_strategy == "epoch" if stamp is None else stamp.follows_epoch_end
        stamper.uncounted_passes = 0 if stamp is None else stamp.uncounted_passes
        self._last_pass = stamper.uncounted_passes + int(saved.epoch or 0)

    @contextmanager
    def watch(self) -> Iterator[None]:
        with wrap_method(self._trainer.callback_handler, "on_epoch_end", self._end_epoch), self._stack:
            yield

    def _end_epoch(self, on_epoch_end: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        trainer = self._trainer
        # If the next pass is empty too, Trainer is right to stop.
        if self._has_ended or trainer.state.global_step != self._step:
            return on_epoch_end(*args, **kwargs)
        self._has_ended = True

        # Before 4.57, Trainer would take this for the end of all data, and report a success.
        trainer.control.should_training_stop = False
        # Some versions load this only with the first batch.
        trainer._load_rng_state(self._path)

        dataset = getattr(get_loader(trainer), "dataset", None)
        if hasattr(dataset, "__dict__"):
            self._stack.enter_context(wrap_method(dataset, "set_epoch", self._set_epoch))

        if not self._follows_epoch_end:
            return on_epoch_end(*args, **kwargs)
        # restore_callback_states_from_checkpoint restores this flag as the last save had it.
        trainer.control.should_save = False
        return trainer.control

    def _set_epoch(self, set_epoch: Callable[[int], Any], epoch: int) -> Any:
        """Tell the dataset the true number of the pass, by which it may shuffle."""
        self._stamper.uncounted_passes = self._last_pass
        return set_epoch(epoch + self._last_pass)
