"""The entry in a checkpoint's ``trainer_state.json`` that says which job wrote it. It is a stored format.

Format 1 is the item ``flodl_tw`` of ``stateful_callbacks``, whose ``attributes`` are ``format`` and the fields of
``Stamp``. Readers ignore other keys, and treat another format as no stamp.

Trainer loads that file on every rank, so all ranks reach the same decision without a collective. The file's time would
not do: clocks differ, a copy gets a new time, and Slurm does not tell a requeued job when it first started.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, NamedTuple

from .job import Job
from .positions import get_global_batch_size
from .unsaved import Unsaved

FORMAT = 1
KEY = "flodl_tw"


class Stamp(NamedTuple):
    job: str
    round: int
    slurm_job: str
    requeues: int
    training: int
    """The number of trainings that the program had begun before this one."""
    step: int
    """Without flodl-tw, Trainer copies a stamp that it has loaded into its later checkpoints."""
    global_batch_size: int
    ends_pass: bool
    """Whether the DataLoader had yielded its last batch."""
    unsaved_checksum: int | None
    """That of the weights which the training changes, and Trainer does not save."""
    has_announced_rewind: bool
    """Whether the job had already said that its restarts go back."""

    def precedes(self, job: Job) -> bool:
        """Return whether this job wrote the checkpoint before its latest restart or requeue."""
        is_restarted = self.job == job.id and self.round < job.round
        # One allocation may run several launches.
        is_requeued = self.slurm_job == job.slurm_job and self.requeues < job.requeues
        return is_restarted or is_requeued

    def is_interrupted(self, job: Job, training: int) -> bool:
        """Return whether the checkpoint is this job's, and not from a training that has since run again."""
        return self.precedes(job) and self.training >= training


def read_stamp(state: dict[str, Any]) -> Stamp | None:
    """Return the stamp among the fields of a TrainerState, unless it is missing, damaged or inherited."""
    try:
        values = state["stateful_callbacks"][KEY]["attributes"]
        stamp = Stamp(*(values[name] for name in Stamp._fields))
        is_valid = values["format"] == FORMAT and stamp.step == state["global_step"]
    except (KeyError, TypeError):
        return None
    numbers = (stamp.round, stamp.requeues, stamp.training, stamp.global_batch_size)
    return stamp if is_valid and all(isinstance(number, int) for number in numbers) else None


def take_stamp(state: Any) -> Stamp | None:
    """Remove the stamp from a TrainerState. Trainer would warn that the program lacks such a callback."""
    stamp = read_stamp(vars(state))
    state.stateful_callbacks.pop(KEY, None)
    return stamp


class Stamper:
    """Stamps the checkpoints of one training. The state has the stamp only while Trainer saves it."""

    def __init__(self, trainer: Any, job: Job, training: int, unsaved: Unsaved | None) -> None:
        self.has_announced_rewind = False
        self._trainer = trainer
        self._job = job
        self._training = training
        self._unsaved = unsaved

    def save(self, save_checkpoint: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        """Wrap ``Trainer._save_checkpoint``."""
        if not self._trainer.args.should_save:
            return save_checkpoint(*args, **kwargs)

        states = self._trainer.state.stateful_callbacks
        states[KEY] = {"args": {}, "attributes": {"format": FORMAT, **self._create()._asdict()}}
        try:
            return save_checkpoint(*args, **kwargs)
        finally:
            states.pop(KEY, None)

    def _create(self) -> Stamp:
        trainer = self._trainer
        job = self._job
        return Stamp(
            job.id,
            job.round,
            job.slurm_job,
            job.requeues,
            self._training,
            int(trainer.state.global_step),
            get_global_batch_size(trainer),
            getattr(trainer.callback_handler.train_dataloader, "end_of_dataloader", None) is True,
            None if self._unsaved is None else self._unsaved.compute_checksum(),
            self.has_announced_rewind,
        )
