"""Keeps a job's furthest checkpoint while a restart that has begun earlier repeats its steps."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from typing import Any

from .checkpoints import STATE_NAME, get_path, list_steps, read_state
from .job import Job
from .positions import has_finished
from .rotation import Plan, steer_rotation
from .stamps import Stamp, read_stamp
from .wrapping import wrap_method


def find_furthest(directory: str, job: Job, training_index: int, start_step: int) -> Stamp | None:
    """Return the stamp of the furthest checkpoint after ``start_step`` that this job's restart has left behind."""
    later = [step for step in reversed(list_steps(directory)) if step > start_step]
    return next(
        (stamp for stamp in _read_stamps(directory, later) if stamp.is_from_interrupted(job, training_index)), None
    )


def _read_stamps(directory: str, steps: list[int]) -> Iterator[Stamp]:
    for step in steps:
        # Another user's checkpoint may be unreadable.
        with suppress(OSError):
            stamp = read_stamp(read_state(get_path(directory, step)))
            if stamp is not None and stamp.step == step:
                yield stamp


class Rewind:
    """One training in a restart. Only the ranks that write checkpoints know the furthest one."""

    def __init__(self, trainer: Any, job: Job, training_index: int) -> None:
        self.furthest: Stamp | None = None
        self.directory = os.path.realpath(trainer.args.output_dir)
        self._trainer = trainer
        self._job = job
        self._training_index = training_index

    @contextmanager
    def watch(self) -> Iterator[None]:
        with steer_rotation(self._trainer, self._make_plan), wrap_method(self._trainer, "_save_checkpoint", self._save):
            yield

    def begin(self) -> None:
        """Look for the checkpoint, once Trainer knows its first step."""
        if self._trainer.args.should_save:
            with suppress(OSError):
                self.furthest = find_furthest(
                    self.directory, self._job, self._training_index, self._trainer.state.global_step
                )

    def is_announced(self) -> bool:
        """Return whether an earlier round has reported that the job goes back."""
        stamps = _read_stamps(self.directory, list_steps(self.directory))
        return any(stamp.has_announced_rewind and stamp.is_from_earlier_run(self._job) for stamp in stamps)

    def _save(self, save_checkpoint: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        if self.furthest is not None and self.furthest.step == self._trainer.state.global_step:
            # Trainer overwrites the files in place. With the old state, a save that is cut short would look complete.
            with suppress(OSError):
                os.unlink(os.path.join(get_path(self.directory, self.furthest.step), STATE_NAME))
            self.furthest = None
        return save_checkpoint(*args, **kwargs)

    def _make_plan(self) -> Plan | None:
        if self.furthest is None:
            return None

        is_passed = self._trainer.state.global_step > self.furthest.step
        # A warm-up in the same directory may finish before that training has begun again.
        is_superseded = self.furthest.training_index == self._training_index and has_finished(self._trainer)
        if is_passed or is_superseded:
            return Plan(expendable=[self.furthest.step])
        return Plan(spared=[self.furthest.step])
