"""Applies the corrections to one call of ``Trainer.train``, with or without ``--auto-resume``.

They add no file, and wrap nothing that runs in every step. Each prints a line if it changes something.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any

from .call import Call
from .checkpoints import find_named_path
from .continuing import Continuation
from .decisions.rewinds import keep_furthest
from .internals import is_recognized
from .proof import Proof
from .record import FatalCannotResumeError
from .restorations import adapters
from .restorations.loading import Loader, load_best_model
from .restorations.syncing import sync_before_rotation
from .stamps import Stamper
from .unsaved import find_unsaved
from .wrapping import Patches

DEFAULT_ADVICE = "pass get_last_checkpoint(output_dir) as resume_from_checkpoint, or pass none and use --auto-resume"


class History:
    """The earlier calls of ``train`` in this process."""

    trainings = 0
    """The number of those that have returned. After an error, the program may try the same training again."""
    refusal = ""

    def repeat_refusal(self) -> None:
        """Raise an earlier refusal again. A program that starts over after any error now has the loaded weights."""
        if self.refusal:
            raise FatalCannotResumeError(self.refusal)


history = History()


def run_corrected(call: Call) -> Any:
    """Train from the checkpoint that the program has chosen, if any."""
    history.repeat_refusal()
    with correct(call, call.named):
        return call.train(call.named)


@contextmanager
def correct(
    call: Call, argument: Any, advice: str | None = DEFAULT_ADVICE, gather: Callable[[Any], list[Any]] | None = None
) -> Iterator[Loader]:
    """Correct a training that gets this ``resume_from_checkpoint``.

    ``advice`` ends the warning about a restart that starts over. It is None if ``--auto-resume`` chooses the
    checkpoints. Only that option has a ``gather``, which returns each rank's value.
    """
    trainer = call.trainer
    path = find_named_path(trainer.args.output_dir, argument) or ""
    loader = Loader(trainer, path)
    try:
        with Patches() as patches:
            patches.wrap(trainer, "_load_best_model", partial(load_best_model, trainer))
            sync_before_rotation(trainer, patches)
            if path:
                patches.wrap_once(trainer, adapters.LOAD_METHOD, loader.load)
                adapters.correct_load(trainer, path, patches)
            if path and gather is not None:
                patches.before_begin(trainer, partial(loader.check_together, gather))

            # A restarted search tries other hyperparameters, so its trials never continue earlier ones.
            if is_recognized(trainer) and not call.is_search:
                _follow_training(call, loader, patches, advice)
            elif path:
                patches.after_begin(trainer, loader.check)
            yield loader
        history.trainings += 1
    except FatalCannotResumeError as error:
        history.refusal = str(error)
        raise


def _follow_training(call: Call, loader: Loader, patches: Patches, advice: str | None) -> None:
    stamper = Stamper(call, history.trainings, find_unsaved(call.trainer, loader.path), patches)
    continuation = Continuation(stamper, loader, is_chosen=advice is None) if loader.path else None

    def begin() -> None:
        is_own = continuation is not None and Proof.THIS_JOB in continuation.proof
        keep_furthest(stamper, None if is_own else advice)

    if call.job.is_restart and advice is not None:
        patches.after_begin(call.trainer, begin)
