"""The entry in a checkpoint's ``trainer_state.json`` that says which training wrote it. It is a stored format.

Format 1 is the item ``flodl_tw`` of ``stateful_callbacks``, whose ``attributes`` are ``format`` and the fields of
``Stamp``, of which those with a default may be absent. Readers ignore other keys, and treat another format as no stamp.

The file's time would not do: clocks differ, a copy gets a new time, and Slurm does not tell a requeued job when it
first started.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, NamedTuple

from .call import Call
from .positions import get_global_batch_size, get_loader
from .restorations.grouping import GroupedOrder
from .settings import describe_for_stamp
from .unsaved import UnsavedWeights
from .weights import WeightSampler
from .wrapping import Patches

FORMAT = 1
KEY = "flodl_tw"


class Stamp(NamedTuple):
    job: str
    round: int
    slurm_job: str
    requeues: int
    training_index: int
    """The number of trainings that the program had completed before this one."""
    step: int
    """The checkpoint's step. Without flodl-tw, Trainer copies a stamp that it has loaded into later checkpoints."""
    global_batch_size: int
    follows_epoch_end: bool
    """Whether Trainer had called ``on_epoch_end`` since the step. It also does so if training stops within an epoch."""
    ends_pass: bool
    """Whether the DataLoader is known to have yielded its last batch."""
    is_stopped_by_evaluation: bool
    """Whether ``on_evaluate`` had asked to end the training at this step, and nothing else had done so before."""
    uncounted_passes: int
    """The number of passes over a dataset without a length that resumes have dropped from Trainer's ``epoch``."""
    unsaved_checksum: int | None
    """Rank 0's checksum of the weights that the training changes, and Trainer does not save."""
    has_announced_rewind: bool
    """Whether the job had already said that its restarts go back."""
    generator_state: str | None = None
    """Rank 0's state from which ``group_by_length`` drew this epoch's order."""
    settings: dict[str, Any] | None = None
    """The writer's settings, callbacks and data, from ``describe_for_stamp``."""
    weights: list[int | None] | None = None
    """The writer's ``WeightSampler.describe``."""


def read_stamp(state: dict[str, Any]) -> Stamp | None:
    """Return the stamp among the fields of a TrainerState, unless it is missing, damaged or inherited."""
    try:
        values = {**Stamp._field_defaults, **state["stateful_callbacks"][KEY]["attributes"]}
        stamp = Stamp(*(values[name] for name in Stamp._fields))
        is_valid = values["format"] == FORMAT and stamp.step == state["global_step"]
    except (KeyError, TypeError):
        return None
    numbers = (stamp.round, stamp.requeues, stamp.training_index, stamp.global_batch_size, stamp.uncounted_passes)
    is_valid = is_valid and isinstance(stamp.settings or {}, dict) and isinstance(stamp.weights or [], list)
    return stamp if is_valid and all(isinstance(number, int) for number in numbers) else None


def take_stamp(state: Any) -> Stamp | None:
    """Remove the stamp from a TrainerState. Trainer would warn that the program lacks such a callback."""
    stamp = read_stamp(vars(state))
    state.stateful_callbacks.pop(KEY, None)
    return stamp


class Stamper:
    """Describes one training, and stamps its checkpoints. ``patches`` last until it ends."""

    has_announced_rewind = False
    """This is shared by all the trainings of a process."""

    def __init__(self, call: Call, training_index: int, unsaved: UnsavedWeights | None, patches: Patches) -> None:
        trainer = call.trainer
        self.call = call
        self.trainer = trainer
        self.patches = patches
        self.training_index = training_index
        self.unsaved = unsaved
        self.settings = describe_for_stamp(trainer)
        self.uncounted_passes = 0
        self.grouped_order = GroupedOrder(trainer, patches)
        self.saved_step = 0
        self.stopping_evaluation_step: int | None = None
        self._sampler = WeightSampler(trainer)
        self._epoch_end_step: int | None = None
        self._pass_end_step: int | None = None
        patches.before(trainer, "_save_checkpoint", self._begin_save)
        patches.before(trainer.callback_handler, "on_epoch_end", self._end_epoch)
        patches.wrap(trainer.callback_handler, "on_evaluate", self._evaluate)
        # The stamp stays until then, because a callback may write a checkpoint's state again.
        patches.callback(lambda: take_stamp(trainer.state))

    def _end_epoch(self) -> None:
        control = self.trainer.control
        self._epoch_end_step = self.trainer.state.global_step
        if not control.should_training_stop and not control.should_epoch_stop:
            self._pass_end_step = self._epoch_end_step

    def _evaluate(self, on_evaluate: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        was_stopping = self.trainer.control.should_training_stop
        control = on_evaluate(*args, **kwargs)
        if getattr(control, "should_training_stop", False) and not was_stopping:
            self.stopping_evaluation_step = self.trainer.state.global_step
        return control

    def _begin_save(self) -> None:
        self.saved_step = self.trainer.state.global_step
        if self.trainer.args.should_save:
            attributes = {"format": FORMAT, **self._create()._asdict()}
            self.trainer.state.stateful_callbacks[KEY] = {"args": {}, "attributes": attributes}

    def _create(self) -> Stamp:
        trainer = self.trainer
        job = self.call.job
        step = int(trainer.state.global_step)
        # Only accelerate's DataLoaders have this attribute.
        is_exhausted = getattr(get_loader(trainer), "end_of_dataloader", None) is True
        is_whole_epoch = bool((trainer.state.epoch or 0) % 1 == 0)
        return Stamp(
            job.id,
            job.round,
            job.slurm_job,
            job.requeues,
            self.training_index,
            step,
            get_global_batch_size(trainer),
            follows_epoch_end=step == self._epoch_end_step,
            ends_pass=step == self._pass_end_step or is_exhausted or is_whole_epoch,
            is_stopped_by_evaluation=step == self.stopping_evaluation_step,
            uncounted_passes=self.uncounted_passes,
            unsaved_checksum=None if self.unsaved is None else self.unsaved.compute_checksum(),
            has_announced_rewind=self.has_announced_rewind,
            generator_state=self.grouped_order.generator_state,
            settings=self.settings,
            weights=self._sampler.describe(),
        )
