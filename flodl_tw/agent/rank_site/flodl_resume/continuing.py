"""Makes Trainer continue a checkpoint as an undisturbed run would, or refuses before the first step.

Nothing here makes a collective of its own, or writes a file. Every rank decides from the state that Trainer has loaded.
These are the stages, in Trainer's order:

    _read_state    decides whose checkpoint it is, and corrects the place in the data and the order of the rows
    _check         refuses, once the program's callbacks have had their chance to load a state of their own
    _begin_epoch   restores the patience, makes an omitted evaluation, and ends a training that has finished
    _end_epoch     keeps a training alive whose stream had no batch left
"""

from __future__ import annotations

import copy
import os
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from enum import Enum, auto
from typing import Any

from . import differences, ordering, patience, positions
from .call import Call
from .checkpoints import EPOCH_TOLERANCE
from .console import announce
from .record import FatalCannotResumeError, format_override
from .stamps import Stamp, take_stamp
from .unsaved import Unsaved
from .versions import is_trainer_before
from .wrapping import BeginHook, wrap_method

COUNTS_ALL_STEPS_SINCE = (4, 57)
"""If the accumulation does not divide an epoch, earlier versions of Trainer lose count of a step in some epochs."""


class Chooser(Enum):
    """Who has chosen the checkpoint."""

    PROGRAM = auto()
    AIDED_PROGRAM = auto()
    """A program that runs under ``--auto-resume``."""
    OPTION = auto()


class Continuation:
    """The resume from ``path``. ``training`` is the number of trainings that the program has begun before."""

    def __init__(self, call: Call, path: str, chooser: Chooser, training: int, unsaved: Unsaved | None) -> None:
        self.is_own = False
        """Whether the checkpoint belongs to this very training, so that no user has accepted another result."""
        self._call = call
        self._trainer = call.trainer
        self._path = path
        self._chooser = chooser
        self._training = training
        self._unsaved = unsaved
        self._stack = ExitStack()
        self._results: dict[str, Any] = {}
        """The DataLoader and the sampler, by the name of the method that has returned them."""
        self._saved: Any = None
        self._stamp: Stamp | None = None
        self._is_corrected = False
        self._is_evaluated = False
        self._has_begun = False
        self._has_ended = False
        self._has_skipped_pass = False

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
        self._stamp = stamp
        self.is_own = self._chooser is Chooser.OPTION or self._is_interrupted()
        self._is_corrected = self.is_own or self._chooser is Chooser.AIDED_PROGRAM
        if not self._is_corrected:
            return

        entries = (entry for entry in state.log_history if entry.get("step") == state.global_step)
        self._is_evaluated = any(name.startswith("eval_") for entry in entries for name in entry)
        self._wrap(self._trainer.callback_handler, "on_epoch_begin", self._begin_epoch)
        self._wrap(self._trainer.callback_handler, "on_epoch_end", self._end_epoch)
        self._stack.enter_context(ordering.keep_epoch())
        if not positions.is_stream(state) and not self._trainer.args.ignore_data_skip:
            ordering.replay_epochs(self._results.get("_get_train_sampler"), int(state.epoch or 0))
            self._correct_place()

    def _is_interrupted(self) -> bool:
        if self._stamp is None or not self._stamp.is_interrupted(self._call.job, self._training):
            return False
        # The next stage of a job may begin from the last checkpoint of one that the restart has skipped.
        is_final = self._saved.global_step >= self._saved.max_steps
        return not (is_final and positions.is_extended(self._trainer.args, self._saved))

    def _correct_place(self) -> None:
        """Let an old Trainer compute its place in the data from another step, until ``_restore_step``."""
        loader = self._results.get("get_train_dataloader")
        has_own_loop = self._trainer._inner_training_loop.__module__ != "transformers.trainer"
        if not is_trainer_before(COUNTS_ALL_STEPS_SINCE) or has_own_loop or not hasattr(loader, "__len__"):
            return

        batches = len(loader)  # type: ignore[arg-type]
        accumulation = self._trainer.args.gradient_accumulation_steps
        step = int(positions.find_true_step(self._saved, batches, accumulation) + EPOCH_TOLERANCE * batches)
        # Trainer loses at most one step in each epoch. A larger difference is due to another global batch size.
        is_miscounted = abs(step - self._saved.global_step) <= (self._saved.epoch or 0)
        if batches % accumulation and is_miscounted:
            self._trainer.state.global_step = step

    # Around the program's on_train_begin

    def _restore_step(self) -> None:
        if self._is_corrected and is_trainer_before(COUNTS_ALL_STEPS_SINCE):
            self._trainer.state.global_step = self._saved.global_step
            self._trainer._globalstep_last_logged = self._saved.global_step

    def _check(self) -> None:
        if not self._is_corrected:
            return
        has_stopped_early = any(patience.is_exhausted(*pair) for pair in self._list_counts())
        self._has_ended = has_stopped_early or positions.has_reached_end(self._trainer, self._saved)
        if not self.is_own:
            return

        self._check_unsaved()
        if not self._has_ended:
            self._check_batch_size()
            if problem := differences.describe_later_pass(self._trainer.args, self._saved, self._stamp):
                raise self._create_refusal(problem)

    def _check_unsaved(self) -> None:
        if self._unsaved is None or (self._has_ended and not self._unsaved.is_published):
            return
        problem = differences.describe_unsaved(self._unsaved, self._saved, self._stamp)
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

    def _list_counts(self) -> list[tuple[Any, int]]:
        """Return the counts of early stopping that continue. A user who asks for more training wants new patience."""
        if positions.is_extended(self._trainer.args, self._saved):
            return []
        counts = list(patience.list_counts(self._trainer.callback_handler.callbacks, self._saved))
        return [pair for pair in counts if self.is_own or not patience.is_exhausted(*pair)]

    # In the resumed epoch

    def _begin_epoch(self, on_epoch_begin: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        if self._has_begun:
            return on_epoch_begin(*args, **kwargs)
        self._has_begun = True

        trainer = self._trainer
        # This must follow eval_on_start.
        patience.restore_counts(self._list_counts(), trainer.control)
        if not self._has_ended and self._lacks_evaluation():
            self._evaluate()
            self._has_ended = trainer.control.should_training_stop
        if not self._has_ended:
            return on_epoch_begin(*args, **kwargs)

        # Trainer takes a step before it checks for the end, so give it no batch.
        self._wrap(trainer, "get_batch_samples", lambda *args, **kwargs: ([], None))
        self._wrap(trainer, "_maybe_log_save_evaluate", lambda *args, **kwargs: None)
        trainer.control.should_training_stop = True
        return trainer.control

    def _lacks_evaluation(self) -> bool:
        """Return whether the save preceded its epoch's evaluation, whose metric steers the training."""
        args = self._trainer.args
        epoch = self._saved.epoch or 0
        is_due = args.eval_strategy == "epoch" and epoch % 1 == 0 and epoch >= (args.eval_delay or 0)
        is_saved_at_step = args.save_strategy in ("steps", "no")
        return is_due and is_saved_at_step and args.metric_for_best_model is not None and not self._is_evaluated

    def _evaluate(self) -> None:
        trainer = self._trainer
        # The evaluation draws random numbers, so Trainer must not load their state again after it.
        trainer._load_rng_state(self._path)
        self._wrap(trainer, "_load_rng_state", lambda *args, **kwargs: None)

        metrics = trainer._evaluate(None, self._call.ignored_keys)
        if hasattr(trainer, "_determine_best_metric"):
            trainer._determine_best_metric(metrics=metrics, trial=None)

    def _end_epoch(self, on_epoch_end: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        trainer = self._trainer
        if self._has_ended:
            return trainer.control

        # The checkpoint ended a pass. If the next one is empty too, Trainer is right to stop.
        is_empty = positions.is_stream(self._saved) and trainer.state.global_step == self._saved.global_step
        if not is_empty or self._has_skipped_pass:
            return on_epoch_end(*args, **kwargs)
        self._has_skipped_pass = True

        # Before 4.57, Trainer would take this for the end of all data, and report a success.
        trainer.control.should_training_stop = False
        trainer._load_rng_state(self._path)
        control = on_epoch_end(*args, **kwargs)
        if self._is_evaluated and trainer.args.eval_strategy == "epoch":
            control.should_evaluate = False
        return control
