"""Keeps a training's furthest checkpoint while a restart that has begun earlier repeats its steps."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import partial
from types import SimpleNamespace
from typing import Any

from ..checkpoints import STATE_NAME, get_path, list_steps, read_state
from ..console import interject
from ..positions import has_ended_by_itself, has_finished
from ..proof import Proof, prove
from ..rotation import Plan, steer_rotation, wrap_rotation
from ..stamps import Stamp, Stamper, read_stamp


def keep_furthest(stamper: Stamper, advice: str | None) -> None:
    """Call this in a restart, after the program's ``on_train_begin``. ``advice`` says how to resume instead.

    It is None if the program has chosen an earlier checkpoint of this job, perhaps because the later one is incomplete.
    """
    args = stamper.trainer.args
    step = stamper.trainer.state.global_step
    later = _read_later(os.path.realpath(args.output_dir), step) if args.should_save else []
    proven = [(path, stamp) for path, saved, stamp in later if prove(stamper, path, saved, stamp) is Proof.BOTH]
    if not proven:
        return

    path, furthest = proven[-1]
    Rewind(stamper, path, furthest)
    stamper.has_announced_rewind = advice is not None
    if advice is not None and not any(stamp.has_announced_rewind for _, stamp in proven):
        problem = f"the job is starting over from step {step}, although it had saved {path}"
        interject(args, f"warning: {problem}, which is kept until training passes it. To resume instead, {advice}")
    elif args.save_total_limit:
        interject(args, f"keeping {path} until training passes it")


def _read_later(directory: str, first_step: int) -> Iterator[tuple[str, Any, Stamp]]:
    """Yield the path, the TrainerState and the stamp of each later checkpoint. Another user's may be unreadable."""
    with suppress(OSError):
        for step in (each for each in list_steps(directory) if each > first_step):
            with suppress(OSError):
                state = read_state(get_path(directory, step))
                stamp = read_stamp(state)
                if stamp is not None and stamp.step == step:
                    yield get_path(directory, step), SimpleNamespace(**state), stamp


class Rewind:
    """Steers the deletions of one training, on a rank that writes checkpoints."""

    def __init__(self, stamper: Stamper, path: str, furthest: Stamp) -> None:
        self._stamper = stamper
        self._trainer = stamper.trainer
        self._path = path
        self._furthest = furthest
        self._plan: Plan | None = Plan(spared=[furthest.step])
        self._rotate: Callable[[], Any] | None = None
        steer_rotation(self._trainer, lambda: self._plan, stamper.patches)
        wrap_rotation(self._trainer, self._remember_rotation, stamper.patches)
        stamper.patches.before(self._trainer, "_save_checkpoint", self._begin_save)
        stamper.patches.before(self._trainer.callback_handler, "on_train_end", self._end_training)

    def _begin_save(self) -> None:
        step = self._trainer.state.global_step
        if self._plan is None:
            return
        if step == self._furthest.step:
            # Trainer overwrites the files in place. With the old state, a save that is cut short would look complete.
            with suppress(OSError):
                os.unlink(os.path.join(self._path, STATE_NAME))
            self._plan = None
        elif step > self._furthest.step or has_finished(self._trainer):
            self._plan = Plan(expendable=[self._furthest.step])

    def _remember_rotation(self, rotate: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        self._rotate = partial(rotate, *args, **kwargs)
        return self._rotate()

    def _end_training(self) -> None:
        """Repeat the last deletion without sparing the checkpoint, which the program would take for its last one."""
        is_stopped_early = self._stamper.stopping_evaluation_step == self._trainer.state.global_step
        is_later_stage = self._furthest.training_index > self._stamper.training_index
        # Otherwise, a callback may be ending the job at a time limit or a signal.
        is_over = has_ended_by_itself(self._trainer) or is_stopped_early or is_later_stage
        if is_over and self._plan is not None and self._rotate is not None:
            self._plan = Plan(expendable=[self._furthest.step])
            self._rotate()
