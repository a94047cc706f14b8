"""Steers Trainer's deletion of the checkpoints beyond ``save_total_limit``, by changing the list from which it deletes.

Trainer deletes from the start of that list. It sorts by time, except up to transformers 4.51 and where directories have
equal times, as on a mounted bucket. There it sorts by step, and so can delete the checkpoint that it has just written.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Callable, Collection
from functools import partial
from typing import Any, NamedTuple

from .wrapping import Patches


class Plan(NamedTuple):
    """The steps of the checkpoints that get special treatment at one save."""

    spared: Collection[int] = ()
    """These are kept, and do not count toward the limit."""
    expendable: Collection[int] = ()
    """These are deleted before any other."""


def wrap_rotation(trainer: Any, wrapper: Callable[..., Any], patches: Patches) -> None:
    """Wrap the deletion that follows each save."""
    patches.wrap(trainer, "_rotate_checkpoints", wrapper)
    # From transformers 5.2 on, it is a function.
    patches.wrap(sys.modules.get("transformers.trainer"), "rotate_checkpoints", wrapper)


def steer_rotation(trainer: Any, make_plan: Callable[[], Plan | None], patches: Patches) -> None:
    """Make each deletion follow a new plan. Without a plan, Trainer is left alone."""
    wrapper = partial(_list_checkpoints, trainer, make_plan)
    patches.wrap(trainer, "_sorted_checkpoints", wrapper)
    # Trainer's own module calls this function at the end of a training.
    for module in ("transformers.trainer_utils", "transformers.trainer"):
        patches.wrap(sys.modules.get(module), "sort_checkpoints", wrapper)


def _list_checkpoints(
    trainer: Any, make_plan: Callable[[], Plan | None], sort: Callable[..., Any], /, *args: Any, **kwargs: Any
) -> Any:
    paths = sort(*args, **kwargs)
    plan = make_plan()
    if plan is None:
        return paths
    directory = os.path.realpath(trainer.args.output_dir)

    def is_among(path: str, steps: Collection[int]) -> bool:
        parent, name = os.path.split(path)
        return name in {f"checkpoint-{step}" for step in steps} and os.path.realpath(parent) == directory

    def get_priority(path: str) -> int:
        """Return a higher number for a checkpoint that is kept longer."""
        if is_among(path, [trainer.state.global_step]):
            return 3
        # Before transformers 5.2, only its place near the end protects the best checkpoint.
        if os.path.normpath(path) == os.path.normpath(trainer.state.best_model_checkpoint or ""):
            return 2
        return 0 if is_among(path, plan.expendable) else 1

    return sorted((path for path in paths if not is_among(path, plan.spared)), key=get_priority)
