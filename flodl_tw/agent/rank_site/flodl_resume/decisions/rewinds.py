"""Keeps a training's furthest checkpoint while a restart that has begun earlier repeats its steps."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import partial
from types import SimpleNamespace
from typing import Any

from ..checkpoints import STATE_NAME, get_path, is_in_directory, list_steps, read_state
from ..console import interject
from ..positions import has_ended_by_itself
from ..proof import Proof, prove
from ..rotation import Plan, steer_rotation, wrap_rotation
from ..stamps import Stamp, Stamper, read_stamp

KEPT = "is kept until the training passes it or ends"
NOT_KEPT = "may be deleted or overwritten, because its training had other settings, callbacks or data"


def keep_furthest(stamper: Stamper, loaded_path: str, advice: str) -> None:
    """Call this in a restart, after the program's ``on_train_begin``. ``advice`` says how to resume instead."""
    args = stamper.trainer.args
    step = stamper.trainer.state.global_step
    found = list(read_later(os.path.realpath(args.output_dir), step - 1)) if args.should_save else []
    proofs = {path: prove(stamper, path, saved, stamp) for path, saved, stamp in found}
    later = {path: stamp for path, _, stamp in found if Proof.THIS_JOB in proofs[path] and stamp.step > step}
    if not later:
        return

    path = max(later, key=lambda each: (Proof.BOTH in proofs[each], later[each].step))
    is_kept = Proof.BOTH in proofs[path]
    if is_kept:
        Rewind(stamper, path, later[path].step, proofs[path])

    # A program that has chosen an earlier checkpoint of its own may know that the later one is incomplete.
    is_intended = Proof.THIS_JOB in proofs.get(os.path.realpath(loaded_path), Proof.NONE)
    is_announced = Stamper.has_announced_rewind or any(stamp.has_announced_rewind for stamp in later.values())
    Stamper.has_announced_rewind = is_announced or not is_intended
    if not is_intended and not is_announced:
        problem = f"the job is starting over from step {step}, although it had saved {path}"
        interject(args, f"warning: {problem}, which {KEPT if is_kept else NOT_KEPT}. To resume instead, {advice}")
    elif args.save_total_limit:
        interject(args, f"{path} {KEPT if is_kept else NOT_KEPT}")


def read_later(directory: str, first_step: int) -> Iterator[tuple[str, Any, Stamp]]:
    """Yield the path, the TrainerState and the stamp of each later checkpoint. Another user's may be unreadable."""
    with suppress(OSError):
        for step in (each for each in list_steps(directory) if each > first_step):
            with suppress(OSError):
                state = read_state(get_path(directory, step))
                stamp = read_stamp(state)
                if stamp is not None and stamp.step == step:
                    yield get_path(directory, step), SimpleNamespace(**state), stamp


class Rewind:
    """Spares the checkpoint ``path`` in the deletions of one training, on a rank that writes checkpoints."""

    def __init__(self, stamper: Stamper, path: str, step: int, proof: Proof) -> None:
        self._stamper = stamper
        self._trainer = stamper.trainer
        self._path = path
        self._step = step
        self._proof = proof
        self._plan: Plan | None = Plan(spared=[step])
        self._rotate: Callable[[], Any] | None = None
        steer_rotation(self._trainer, lambda: self._plan, stamper.patches)
        wrap_rotation(self._trainer, self._remember_rotation, stamper.patches)
        stamper.patches.before(self._trainer, "_save_checkpoint", self._begin_save)
        stamper.patches.before(self._trainer.callback_handler, "on_train_end", self._end_training)

    def _begin_save(self) -> None:
        if self._plan is not None and self._trainer.state.global_step > self._step:
            self._plan = Plan(expendable=[self._step])
        elif self._plan is not None and self._trainer.state.global_step == self._step:
            # Trainer overwrites the files in place. With the old state, a save that is cut short would look complete.
            with suppress(OSError):
                os.unlink(os.path.join(self._path, STATE_NAME))
            self._plan = None

    def _remember_rotation(self, rotate: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        # A callback may run another Trainer.
        if is_in_directory(self._path, kwargs.get("output_dir") or ""):
            self._rotate = partial(rotate, *args, **kwargs)
        return rotate(*args, **kwargs)

    def _end_training(self) -> None:
        """Repeat the last deletion without sparing the checkpoint, which the program would take for its last one."""
        is_stopped_early = self._stamper.stopping_evaluation_step == self._trainer.state.global_step
        # Otherwise, a callback may be ending the job at a time limit or a signal.
        is_over = has_ended_by_itself(self._trainer) or is_stopped_early or Proof.INTERRUPTED not in self._proof
        if is_over and self._plan is not None and self._rotate is not None:
            abandoned = [step for step in list_steps(os.path.dirname(self._path)) if step > self._stamper.saved_step]
            self._plan = Plan(expendable=abandoned)
            self._rotate()
