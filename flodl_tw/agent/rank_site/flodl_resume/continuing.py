"""Makes Trainer continue a checkpoint as an undisturbed run would, or refuses before the first step.

Nothing here makes a collective of its own, or writes a file. Every rank decides from the state that Trainer has loaded.
These are the stages, in Trainer's order:

    _read_state    decides whose checkpoint it is, and corrects the place in the data and the order of the rows
    _check         refuses, once the program's callbacks have had their chance to load a state of their own
    _begin_epoch   restores the patience, makes an omitted evaluation, and ends a training that has finished
    _end_epoch     saves the final checkpoint if Trainer would omit it
"""

from __future__ import annotations

import copy
import os
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from enum import Enum, auto
from typing import Any

from . import differences, evaluations, ordering, positions
from .call import Call
from .checkpoints import is_in_directory
from .console import announce
from .patience import Patience
from .record import FatalCannotResumeError, format_override
from .stamps import Stamp, Stamper, take_stamp
from .streams import EmptyPass
from .unsaved import UnsavedWeights
from .wrapping import BeginHook, wrap_method


class Chooser(Enum):
    """Who has chosen the checkpoint."""

    PROGRAM = auto()
    OPTION = auto()


class Continuation:
    """The resume from ``path``. ``stamper`` stamps the checkpoints that follow."""

    def __init__(self, call: Call, path: str, chooser: Chooser, stamper: Stamper) -> None:
        self.is_own = False
        """Whether this job's training wrote the checkpoint, or the option chose it. Only then may it be refused."""
        self._call = call
        self._trainer = call.trainer
        self._path = path
        self._chooser = chooser
        self._stamper = stamper
        self._stack = ExitStack()
        self._results: dict[str, Any] = {}
        """The DataLoader and the sampler, by the name of the method that has returned them."""
        self._saved: Any = None
        """The TrainerState as the checkpoint has it."""
        self._stamp: Stamp | None = None
        self._patience: Patience | None = None
        self._has_begun = False
        self._has_ended = False

    @contextmanager
    def watch(self) -> Iterator[None]:
        with self._stack:
            self._keep_result("get_train_dataloader")
            self._keep_result("_get_train_sampler")
            self._wrap(self._trainer, "_load_callback_state", self._read_state)
            hook = BeginHook(before=self._restore_step, after=self._check)
            self._wrap(self._trainer.callback_handler, "on_train_begin", hook)
            yield

    def _wrap(self, owner: Any, name: str, wrapper: Callable[..., Any]) -> None:
        self._stack.enter_context(wrap_method(owner, name, wrapper))

    def _keep_result(self, name: str) -> None:
        def call_and_keep(method: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
            self._results[name] = method(*args, **kwargs)
            return self._results[name]

        self._wrap(self._trainer, name, call_and_keep)

    # While Trainer loads its state

    def _read_state(self, load_callback_state: Callable[[], None]) -> None:
        state = self._trainer.state
        stamp = take_stamp(state)
        load_callback_state()
        if self._saved is not None:
            # auto_find_batch_size has restarted the loop.
            return

        self._saved = copy.copy(state)
        # eval_on_start appends to the original.
        self._saved.log_history = list(state.log_history)
        self._stamp = stamp
        self.is_own = self._chooser is Chooser.OPTION or self._is_from_this_training()
        self._wrap(self._trainer.callback_handler, "on_epoch_begin", self._begin_epoch)
        if positions.can_miscount():
            self._wrap(self._trainer.callback_handler, "on_epoch_end", self._end_epoch)
        self._correct_data()

    def _is_from_this_training(self) -> bool:
        args = self._trainer.args
        if self._stamp is None or not self._stamp.is_from_interrupted(self._call.job, self._stamper.training_index):
            return False

        # A restart may skip a finished stage, which changes the index of the next one. That stage then shows by its
        # own directory, or by extending the finished one.
        is_final = self._saved.global_step >= self._saved.max_steps or self._stamp.is_stopped_by_evaluation
        is_next_stage = is_final and positions.is_extended(args, self._saved)
        return is_in_directory(self._path, args.output_dir) and not is_next_stage

    def _correct_data(self) -> None:
        trainer = self._trainer
        self._stack.enter_context(ordering.keep_epoch())
        if trainer.args.ignore_data_skip:
            return

        if positions.is_stream(self._saved):
            empty_pass = EmptyPass(trainer, self._path, self._saved, self._stamp, self._stamper)
            self._stack.enter_context(empty_pass.watch())
        else:
            ordering.replay_epochs(self._results.get("_get_train_sampler"), int(self._saved.epoch or 0))
            if self._stamp is not None and self._stamp.generator_state and not self._stamp.ends_pass:
                self._stamper.grouped_order.repeat(self._stamp.generator_state, self._saved.global_step)
            # Trainer derives its place in the data from this step. _restore_step then undoes the change.
            loader = self._results.get("get_train_dataloader")
            trainer.state.global_step = positions.choose_data_step(trainer, loader, self._saved)

    # Around the program's on_train_begin

    def _restore_step(self) -> None:
        if self._saved is not None and positions.can_miscount():
            self._trainer.state.global_step = self._saved.global_step
            self._trainer._globalstep_last_logged = self._saved.global_step

    def _check(self) -> None:
        if self._saved is None:
            return
        self._patience = self._find_patience()
        has_stopped_early = self._patience is not None and self._patience.has_ended_training
        self._has_ended = has_stopped_early or positions.has_all_steps(self._trainer, self._saved, is_own=self.is_own)
        if not self.is_own:
            return

        self._check_unsaved(self._stamper.unsaved)
        if self._has_ended:
            return
        self._check_batch_size()
        if problem := differences.describe_later_pass(self._trainer, self._saved, self._stamp):
            raise self._create_refusal(problem)

    def _find_patience(self) -> Patience | None:
        """Return None if the user asks for more training than the checkpoint's, and so wants new patience."""
        args = self._trainer.args
        patience = Patience(args, self._saved, self._stamp)
        has_more_steps = self._trainer.state.max_steps > self._saved.max_steps
        is_further_training = not self.is_own and (patience.has_ended_training or has_more_steps)
        return None if is_further_training or positions.is_extended(args, self._saved) else patience

    def _check_unsaved(self, unsaved: UnsavedWeights | None) -> None:
        if unsaved is None or (self._has_ended and not unsaved.is_part_of_model):
            return
        problem = differences.describe_unsaved(self._trainer.args, unsaved, self._saved, self._stamp)
        if problem is None:
            return

        if self._chooser is Chooser.OPTION:
            problem += f". To use this checkpoint after that change, {format_override(os.path.dirname(self._path))}"
        raise self._create_refusal(problem)

    def _check_batch_size(self) -> None:
        # The option compares this with its record, and the user may have overridden that refusal.
        if self._stamp is None or self._chooser is Chooser.OPTION:
            return
        problem = differences.describe_batch_change(self._trainer, self._saved, self._stamp)
        if problem is None:
            return

        if not self._call.job.is_elastic:
            raise self._create_refusal(f"{problem}. {differences.BATCH_REMEDY}")
        announce(self._trainer.args, f"warning: {problem}", has_progress_bar=not self._trainer.args.disable_tqdm)

    def _create_refusal(self, problem: str) -> FatalCannotResumeError:
        return FatalCannotResumeError(f"cannot resume from {self._path}: {problem}")

    # In the epochs

    def _begin_epoch(self, on_epoch_begin: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        if self._has_begun:
            return on_epoch_begin(*args, **kwargs)
        self._has_begun = True

        trainer = self._trainer
        # Any earlier, the evaluation of eval_on_start would change the count.
        if self._patience is not None:
            self._patience.restore(trainer)
        if not self._has_ended and evaluations.is_omitted(trainer.args, self._saved, self._stamp):
            evaluations.make_omitted(self._call, self._path, self._stack)
            self._has_ended = trainer.control.should_training_stop
        if not self._has_ended:
            return on_epoch_begin(*args, **kwargs)

        # Trainer takes a step before it checks for the end, so give it an epoch without a batch or an event.
        self._wrap(trainer, "get_batch_samples", lambda *args, **kwargs: ([], None))
        self._wrap(trainer, "_maybe_log_save_evaluate", lambda *args, **kwargs: None)
        self._wrap(trainer.callback_handler, "on_epoch_end", lambda *args, **kwargs: trainer.control)
        trainer.control.should_training_stop = True
        return trainer.control

    def _end_epoch(self, on_epoch_end: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        trainer = self._trainer
        is_saved = trainer.state.global_step in (self._saved.global_step, self._stamper.saved_step)
        is_ending_short = positions.is_ending_short(trainer.state, trainer.control)
        if is_ending_short and trainer.args.save_strategy == "steps" and not is_saved:
            # Trainer omits a resumed epoch's short step, and so never reaches the step that it saves.
            trainer.control.should_save = True
        return on_epoch_end(*args, **kwargs)
