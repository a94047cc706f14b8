"""Makes Trainer continue the checkpoint that it has loaded as an undisturbed run would, or refuses.

The order of the data is restored when Trainer loads its state. The proof, the refusals and the decisions follow the
program's ``on_train_begin``. If that resets the step, the program wants only the weights and the optimizer.
"""

from __future__ import annotations

import copy
import os
from collections.abc import Callable
from typing import Any

from . import differences
from .console import interject
from .decisions import ending, evaluations
from .decisions.patience import Patience
from .peers import Peers
from .positions import has_all_steps, is_extended
from .proof import Proof, prove
from .restorations.loading import Loader
from .restorations.ordering import DataOrder
from .stamps import Stamp, Stamper, take_stamp


class Continuation:
    """One resume. ``is_chosen`` means that ``--auto-resume`` has chosen the checkpoint, and not the program."""

    def __init__(self, stamper: Stamper, loader: Loader, *, is_chosen: bool) -> None:
        self.proof = Proof.NONE
        self._stamper = stamper
        self._trainer = stamper.trainer
        self._loader = loader
        self._path = os.path.realpath(loader.path)
        self._is_chosen = is_chosen
        self._peers = Peers(self._trainer.args)
        self._order = DataOrder(stamper, self._path)
        self._stamp: Stamp | None = None
        self._saved: Any = None
        """The TrainerState as the checkpoint has it."""
        stamper.patches.wrap(self._trainer, "_load_callback_state", self._load_state)
        stamper.patches.after_begin(self._trainer, self._begin)

    def _load_state(self, load_callback_state: Callable[[], None]) -> None:
        state = self._trainer.state
        stamp = take_stamp(state)
        load_callback_state()
        if self._saved is not None:
            # auto_find_batch_size has restarted the loop.
            return

        self._stamp = stamp
        self._saved = copy.copy(state)
        # eval_on_start appends to the original.
        self._saved.log_history = list(state.log_history)
        self._order.restore(self._saved, stamp)

    def _begin(self) -> None:
        self.proof = prove(self._stamper, self._path, self._saved, self._stamp, is_chosen=self._is_chosen)
        if self._stamp is not None and not self._is_chosen:
            # The ranks may have different callbacks and data, and the stamp has those of rank 0.
            self.proof = Proof(self._peers.broadcast(self.proof.value))
        self._loader.check(self._stamp, is_own=Proof.THIS_JOB in self.proof)

        if self._saved is None:
            # A subclass has a loop of its own.
            return
        if self._trainer.state.global_step == self._saved.global_step:
            self._continue()
        elif self._is_chosen:
            differences.refuse(self._path, differences.OTHER_STEP)

    def _continue(self) -> None:
        trainer = self._trainer
        is_same_training = Proof.SAME_TRAINING in self.proof
        is_longer = is_extended(trainer.args, self._saved)
        patience = Patience(trainer.args, self._saved, self._stamp)
        has_stopped_early = patience.has_ended_training and not is_longer
        is_complete = has_all_steps(trainer, self._saved, is_same_training=is_same_training)

        if Proof.THIS_JOB in self.proof:
            has_ended = is_complete or has_stopped_early
            differences.check(self._stamper, self._path, self._saved, self._stamp, has_ended, self._is_chosen)
        if not is_same_training:
            return

        has_finished = is_complete or (has_stopped_early and Proof.THIS_JOB in self.proof)
        # A user who trains on after an early stop, or for longer, wants new patience.
        keeps_patience = has_finished or not (has_stopped_early or is_longer)
        self._decide(patience if keeps_patience else None, has_finished=has_finished)

    def _decide(self, patience: Patience | None, *, has_finished: bool) -> None:
        trainer = self._trainer
        has_epochs_left = (self._saved.epoch or 0) < trainer.state.num_train_epochs
        if has_finished and (has_epochs_left or self._is_chosen):
            interject(trainer.args, ending.END.format(self._path))

        def begin_epoch(on_epoch_begin: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
            if patience is not None:
                patience.restore(trainer)
            if has_finished or evaluations.make_omitted(self._stamper, self._path, self._saved, self._stamp):
                return ending.skip_epoch(trainer, self._stamper.patches)
            return on_epoch_begin(*args, **kwargs)

        # Any earlier, the evaluation of eval_on_start would change the patience.
        self._stamper.patches.wrap_once(trainer.callback_handler, "on_epoch_begin", begin_epoch)
        ending.save_short_end(self._stamper)
