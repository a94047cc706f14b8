"""The corrections to one call of ``Trainer.train`` that do not need ``--auto-resume``.

They add no collective and no file, and wrap nothing that runs in every step.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from typing import Any

from . import adapters
from .call import Call
from .checkpoints import find_named_path, get_path
from .console import announce
from .continuing import Chooser, Continuation
from .internals import is_recognized
from .record import FatalCannotResumeError
from .rewinds import Rewind
from .stamps import Stamper
from .syncing import sync_before_rotation
from .unsaved import find_unsaved
from .wrapping import BeginHook, wrap_method

DEFAULT_ADVICE = "pass get_last_checkpoint(output_dir) as resume_from_checkpoint, or pass none and use --auto-resume"


class History:
    """The earlier calls of ``train`` in this process."""

    def __init__(self) -> None:
        self.trainings = 0
        """The number of those that have returned. After an error, the program may try the same training again."""
        self.has_announced_rewind = False
        self.refusal = ""

    def repeat_refusal(self) -> None:
        """Raise an earlier refusal again. A program that starts over after any error now has the loaded weights."""
        if self.refusal:
            raise FatalCannotResumeError(self.refusal)


history = History()


def run_corrected(call: Call) -> Any:
    """Train from the checkpoint that the program has chosen, if any."""
    history.repeat_refusal()
    with Corrections(call, find_named_path(call.trainer.args.output_dir, call.named)).apply():
        return call.train(call.named)


def _load_best(trainer: Any, load: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    from .restoring import load_best_model

    return load_best_model(trainer, load, *args, **kwargs)


class Corrections:
    """``path`` is the checkpoint that Trainer will load, if any.

    Only ``--auto-resume`` has a ``gather``, which returns each rank's value. ``advice`` ends the warning
    about a restart that starts over.
    """

    def __init__(
        self,
        call: Call,
        path: str | None,
        chooser: Chooser = Chooser.PROGRAM,
        gather: Callable[[Any], list[Any]] | None = None,
        advice: str = DEFAULT_ADVICE,
    ) -> None:
        self._call = call
        self._trainer = call.trainer
        self._path = path
        self._chooser = chooser
        self._gather = gather
        self._advice = advice
        self._continuation: Continuation | None = None

    @contextmanager
    def apply(self) -> Iterator[None]:
        try:
            with ExitStack() as stack:
                stack.enter_context(wrap_method(self._trainer, "_load_best_model", partial(_load_best, self._trainer)))
                stack.enter_context(sync_before_rotation(self._trainer))
                # A restarted search tries other hyperparameters, so its trials never continue earlier ones.
                if is_recognized(self._trainer) and not self._call.is_search:
                    self._follow_training(stack)
                if self._path:
                    self._complete_load(stack, self._path)
                yield
            history.trainings += 1
        except FatalCannotResumeError as error:
            history.refusal = str(error)
            raise

    @property
    def _is_own(self) -> bool:
        return self._continuation is not None and self._continuation.is_own

    def _complete_load(self, stack: ExitStack, path: str) -> None:
        from .restoring import Restorer

        restorer = Restorer(self._trainer, path)
        until_loaded = stack.enter_context(ExitStack())
        until_loaded.enter_context(restorer.watch(adapters.LOAD_METHOD))
        until_loaded.enter_context(adapters.load_all(self._trainer, path))
        until_loaded.enter_context(adapters.correct_load(self._trainer))

        def check() -> None:
            until_loaded.close()
            if self._gather is None:
                restorer.check_alone(is_same_model=self._is_own)
            else:
                restorer.check_together(self._gather)

        stack.enter_context(wrap_method(self._trainer.callback_handler, "on_train_begin", BeginHook(before=check)))

    def _follow_training(self, stack: ExitStack) -> None:
        trainer = self._trainer
        job = self._call.job
        stamper = Stamper(trainer, job, history.trainings, find_unsaved(trainer, self._path))
        stack.enter_context(stamper.watch())

        rewind = None
        if job.is_restart and self._chooser is not Chooser.OPTION:
            rewind = Rewind(trainer, job, history.trainings)
            stack.enter_context(rewind.watch())

        def begin() -> None:
            if rewind is not None:
                rewind.begin()
                self._announce_rewind(rewind)
            stamper.has_announced_rewind = history.has_announced_rewind

        stack.enter_context(wrap_method(trainer.callback_handler, "on_train_begin", BeginHook(before=begin)))
        if self._path:
            # A later wrapper runs first. This one must, because it restores the step that ``begin`` reads.
            self._continuation = Continuation(self._call, os.path.realpath(self._path), self._chooser, stamper)
            stack.enter_context(self._continuation.watch())

    def _announce_rewind(self, rewind: Rewind) -> None:
        # A program that has chosen an earlier checkpoint of its own may know that the later one is incomplete.
        if rewind.furthest is None or self._is_own or history.has_announced_rewind:
            return
        history.has_announced_rewind = True

        if not rewind.is_announced():
            path = get_path(rewind.directory, rewind.furthest.step)
            announce(
                self._trainer.args,
                f"warning: the job is starting over from step {self._trainer.state.global_step}, although it had saved "
                f"{path}, which is kept until training passes it. To resume instead, {self._advice}",
            )
