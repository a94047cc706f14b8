"""Applies the corrections to one call of ``Trainer.train``, with or without ``--auto-resume``.

They add no file, and wrap nothing that runs in every step. Each prints a line if it changes something.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any

from .call import Call
from .checkpoints import find_named_path
from .continuing import Continuation
from .decisions.rewinds import keep_furthest
from .internals import is_recognized
from .optimizers import unmark_paged_state
from .peers import Peers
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
    call: Call, argument: Any, advice: str = DEFAULT_ADVICE, peers: Peers | None = None, *, is_chosen: bool = False
) -> Iterator[tuple[Loader, Patches]]:
    """Correct a training that gets this ``resume_from_checkpoint``. Any other wrapper must join the yielded patches.

    ``advice`` ends the warning about a restart that starts over. Only ``--auto-resume`` passes ``peers``, and
    ``is_chosen`` if it chooses the checkpoints.
    """
    trainer = call.trainer
    loader = Loader(trainer, find_named_path(trainer.args.output_dir, argument) or "")
    try:
        with Patches() as patches:
            patches.wrap(trainer, "_load_best_model", partial(load_best_model, trainer))
            sync_before_rotation(trainer, patches)
            if loader.path:
                patches.wrap_once(trainer, adapters.LOAD_METHOD, loader.load)
                adapters.correct_load(trainer, loader.path, patches)
            if loader.path and peers is not None:
                patches.before_begin(trainer, partial(unmark_paged_state, trainer))
                patches.before_begin(trainer, partial(loader.check_together, peers.gather))

            # A restarted search tries other hyperparameters, so its trials never continue earlier ones.
            if is_recognized(trainer) and not call.is_search:
                stamper = Stamper(call, history.trainings, find_unsaved(trainer, loader.path), patches)
                if loader.path:
                    Continuation(stamper, loader, is_chosen=is_chosen)
                if call.job.is_restart and not is_chosen:
                    patches.after_begin(trainer, partial(keep_furthest, stamper, loader.path, advice))
            elif loader.path:
                patches.after_begin(trainer, loader.check)
            yield loader, patches
        history.trainings += 1
    except FatalCannotResumeError as error:
        history.refusal = str(error)
        raise
