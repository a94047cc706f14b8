"""One call of ``Trainer.train``: chooses its checkpoint, and adds the callback."""

from __future__ import annotations

import os
import sys
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from typing import Any

from .checkpoints import get_path, has_stopped_early, list_checkpoints
from .choice import FinishedError, Survey, choose_checkpoint
from .console import announce
from .directory import get_directory, get_round
from .handlers import StopHandlers
from .peers import Peers
from .record import OVERRIDE_NAME, CannotResumeError, Record, read_record
from .saves import SaveRecorder
from .settings import describe_changes, describe_training
from .stopping import SIGNAL_BASE, StopCallback


def run_training(trainer: Any, train: Callable[[Any], Any], named: Any, status_file: str, *, is_search: bool) -> Any:
    """Call ``train`` with a checkpoint or None. ``named`` is the program's own ``resume_from_checkpoint``."""
    handlers = StopHandlers(status_file)
    if is_search:
        # A hyperparameter search draws new values after a restart.
        return train(named)
    args = trainer.args
    if args.world_size < int(os.environ.get("WORLD_SIZE", "1")):
        # One rank could save alone, and wait forever for the others.
        raise CannotResumeError(
            f"--auto-resume needs all {os.environ['WORLD_SIZE']} ranks to train together, but Trainer's world size is "
            f"{args.world_size}; on CPUs, set ddp_backend to gloo, and otherwise remove the option"
        )
    training = Training(trainer, handlers)
    result = training.run(train, named)
    if handlers.received:
        # The signal arrived after the last step.
        sys.exit(SIGNAL_BASE + handlers.received)
    training.directory.has_finished = _has_finished(trainer)
    return result


def _has_finished(trainer: Any) -> bool:
    """Return False if a signal handler or a callback other than early stopping has ended the training."""
    callbacks = [getattr(callback, "__dict__", {}) for callback in trainer.callback_handler.callbacks]
    return trainer.state.global_step >= trainer.state.max_steps or any(map(has_stopped_early, callbacks))


class Training:
    def __init__(self, trainer: Any, handlers: StopHandlers) -> None:
        args = trainer.args
        self._trainer = trainer
        self._handlers = handlers
        self._peers = Peers(args)
        self.directory = get_directory(args)
        self.directory.has_finished = False
        self._args = args

    def run(self, train: Callable[[Any], Any], named: Any) -> Any:
        checkpoint = named
        if self.directory.has_trained:
            # After a restart, nothing would tell whose checkpoints these are.
            self.directory.record.is_reused = True
            self.directory.write()
        else:
            checkpoint = self._choose(named)
        if self.directory.record.is_reused:
            self.directory.has_trained = True
            reason = f"the program trains more than once in {self.directory.path}"
            announce(self._args, f"--auto-resume is off, because {reason}")
            return train(named)
        recorder = SaveRecorder(self._trainer, self.directory, self._peers)
        callback = StopCallback(self._trainer, recorder, self._handlers, self._peers)
        self._trainer.add_callback(callback)
        try:
            result = train(checkpoint)
        finally:
            self._handlers.remove()
            self._trainer.pop_callback(callback)
        self.directory.refresh_saves()
        self.directory.update()
        return result

    def _choose(self, named: Any) -> Any:
        """Return the argument for ``train``, and update the record."""
        survey = self._survey()
        if named:
            self._follow_program(survey, named)
            return named
        if self._args.save_only_model:
            raise CannotResumeError("--auto-resume needs the optimizer's state; turn off save_only_model")
        directory = self.directory
        try:
            step, directory.record = choose_checkpoint(survey)
        except FinishedError:
            # A restart of this job must get the same answer.
            assert survey.record is not None
            directory.record = replace(survey.record, job=None)
            with suppress(OSError):
                directory.write()
            raise
        directory.update()
        if survey.has_override and directory.is_writer:
            with suppress(FileNotFoundError):
                os.unlink(os.path.join(directory.path, OVERRIDE_NAME))
        if step:
            announce(self._args, f"resuming from {get_path(directory.path, step)}")
        elif not directory.record.is_reused:
            announce(self._args, f"starting at step 0, because {directory.path} has no checkpoint to resume from")
        return get_path(directory.path, step) if step else None

    def _survey(self) -> Survey:
        path = self.directory.path
        rank = self._args.process_index
        record = read_record(path)
        view = list_checkpoints(path, rank, record, is_writer=self.directory.is_writer)
        # Other ranks may have their own seeds and data.
        own = None
        if rank == 0:
            has_override = os.path.exists(os.path.join(path, OVERRIDE_NAME))
            own = Survey(path, describe_training(self._trainer, sys.argv[1:]), record, has_override, *get_round(), [])
        gathered = self._peers.gather((own, view))
        survey: Survey = gathered[0][0]
        return replace(survey, views=[each for _, each in gathered])

    def _follow_program(self, survey: Survey, named: Any) -> None:
        """Keep the record only if the program continues this directory's own training."""
        old = survey.record
        is_own = named is True or os.path.dirname(os.path.realpath(named)) == self.directory.path
        is_continued = is_own and old is not None and not describe_changes(old.settings, survey.settings)
        saves = old.saves if old is not None and is_continued else {}
        self.directory.record = Record(survey.settings, saves, old is not None and old.is_reused)
        self.directory.update()
        # Without a checkpoint, Trainer raises an error, which the program may catch.
        if named is not True or survey.views[0]:
            chosen = "the latest checkpoint" if named is True else named
            announce(self._args, f"resuming from {chosen}, which the program chose")
