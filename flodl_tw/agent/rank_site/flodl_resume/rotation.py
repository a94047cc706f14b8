"""Steers Trainer's deletion of the checkpoints beyond ``save_total_limit``, by changing the list from which it deletes.

Trainer deletes from the start of that list. It sorts by time, except up to transformers 4.51 and where directories have
equal times, as on a mounted bucket. There it sorts by step, and so can delete the checkpoint that it has just written.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Callable, Collection, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from typing import Any, NamedTuple

from .wrapping import wrap_method


class Plan(NamedTuple):
    """The steps of the checkpoints that get special treatment at one save."""

    spared: Collection[int] = ()
    """These are kept, and do not count toward the limit."""
    expendable: Collection[int] = ()
    """These are deleted before any other."""


@contextmanager
def steer_rotation(trainer: Any, make_plan: Callable[[], Plan | None]) -> Iterator[None]:
    """Make each deletion follow a new plan. Without a plan, Trainer is left alone."""
    wrapper = partial(_list_checkpoints, trainer, make_plan)
    with ExitStack() as stack:
        stack.enter_context(wrap_method(trainer, "_sorted_checkpoints", wrapper))
        # From transformers 5.2 on, it is a function. Trainer's own module calls it at the end of a training.
        for module in ("transformers.trainer_utils", "transformers.trainer"):
            stack.enter_context(wrap_method(sys.modules.get(module), "sort_checkpoints", wrapper))
        yield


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
