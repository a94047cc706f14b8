"""Makes Trainer continue the checkpoint that it has loaded as an undisturbed run would, or refuses.

The order of the data is restored when Trainer loads its state. The proof, the refusals and the decisions follow the
program's ``on_train_begin``. If that resets the step, the program wants only the weights and the optimizer.
"""

from __future__ import annotations

import copy
import os
from collections.abc import Callable
from functools import partial
from typing import Any

from . import differences
from .console import interject
from .decisions import ending, evaluations
from .decisions.patience import Patience
from .peers import Peers
from .positions import has_all_steps
from .proof import Proof, prove
from .restorations.loading import Loader
from .restorations.ordering import DataOrder
from .stamps import Stamp, Stamper, take_stamp


class Continuation:
    """One resume. ``is_chosen`` means that ``--auto-resume`` has chosen the checkpoint, and not the program."""

    def __init__(self, stamper: Stamper, loader: Loader, *, is_chosen: bool) -> None:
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
        proof = prove(self._stamper, self._path, self._saved, self._stamp, is_chosen=self._is_chosen)
        if self._stamp is not None and not self._is_chosen:
            # The ranks may have different callbacks and data, and the stamp has those of rank 0.
            proof = Proof(self._peers.broadcast(proof.value))
        self._loader.check(self._stamp, is_own=Proof.THIS_JOB in proof)

        if self._saved is None:
            # A subclass has a loop of its own.
            return
        if self._trainer.state.global_step == self._saved.global_step:
            self._continue(proof)
        elif self._is_chosen:
            differences.refuse(self._path, differences.OTHER_STEP)

    def _continue(self, proof: Proof) -> None:
        trainer = self._trainer
        patience = Patience(trainer.args, self._saved, self._stamp)
        is_complete = has_all_steps(trainer, self._saved, is_same_training=Proof.SAME_TRAINING in proof)
        if Proof.THIS_JOB in proof:
            is_at_end = is_complete or patience.has_ended_training
            differences.check(self._stamper, self._path, self._saved, self._stamp, is_at_end, self._is_chosen)
        if Proof.SAME_TRAINING not in proof:
            return

        # Another job that continues after an early stop wants to train on.
        has_finished = is_complete or (patience.has_ended_training and Proof.THIS_JOB in proof)
        # Any earlier, the evaluation of eval_on_start would change the patience.
        begin_epoch = partial(self._end_at_once if has_finished else self._catch_up, patience)
        self._stamper.patches.wrap_once(trainer.callback_handler, "on_epoch_begin", begin_epoch)
        ending.save_short_end(self._stamper)

    def _end_at_once(self, patience: Patience, on_epoch_begin: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        interject(self._trainer.args, ending.END.format(self._saved.global_step))
        # The program may use its callbacks again.
        patience.restore(self._trainer, is_quiet=True)
        return ending.skip_epoch(self._trainer, self._stamper.patches)

    def _catch_up(self, patience: Patience, on_epoch_begin: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        if not patience.has_ended_training:
            patience.restore(self._trainer)
        if evaluations.make_omitted(self._stamper, self._path, self._saved, self._stamp):
            return ending.skip_epoch(self._trainer, self._stamper.patches)
        return on_epoch_begin(*args, **kwargs)
