"""Steers Trainer's deletion of the checkpoints beyond ``save_total_limit``, by changing the list from which it deletes.

Trainer deletes from the start of that list. It sorts by time, except up to transformers 4.51 and where directories have
equal times, as on a mounted bucket. There it sorts by step, and so can delete the checkpoint that it has just written.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Callable, Collection
from contextlib import AbstractContextManager
from functools import partial
from typing import Any, NamedTuple

from .wrapping import wrap_method


class Plan(NamedTuple):
    """The steps of the checkpoints that get special treatment at one save."""

    spared: Collection[int] = ()
    """These are kept, and do not count toward the limit."""
    expendable: Collection[int] = ()
    """These are deleted before any other."""


def wrap_rotation(trainer: Any, wrapper: Callable[..., Any]) -> AbstractContextManager[None]:
    # transformers 5.2 has turned the methods into functions.
    if hasattr(trainer, "_rotate_checkpoints"):
        return wrap_method(trainer, "_rotate_checkpoints", wrapper)
    return wrap_method(sys.modules["transformers.trainer"], "rotate_checkpoints", wrapper)


def _wrap_listing(trainer: Any, wrapper: Callable[..., Any]) -> AbstractContextManager[None]:
    if hasattr(trainer, "_sorted_checkpoints"):
        return wrap_method(trainer, "_sorted_checkpoints", wrapper)
    return wrap_method(sys.modules["transformers.trainer_utils"], "sort_checkpoints", wrapper)


def steer_rotation(trainer: Any, make_plan: Callable[[], Plan | None]) -> AbstractContextManager[None]:
    """Return a context in which each save follows a new plan. Without a plan, Trainer is left alone."""

    def rotate(original: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        plan = make_plan()
        if plan is None:
            return original(*args, **kwargs)
        with _wrap_listing(trainer, partial(_list_checkpoints, trainer, plan)):
            return original(*args, **kwargs)

    return wrap_rotation(trainer, rotate)


def _list_checkpoints(trainer: Any, plan: Plan, sort: Callable[..., Any], /, *args: Any, **kwargs: Any) -> list[str]:
    directory = os.path.realpath(trainer.args.output_dir)

    def is_among(path: str, steps: Collection[int]) -> bool:
        parent, name = os.path.split(path)
        return name in {f"checkpoint-{step}" for step in steps} and os.path.realpath(parent) == directory

    def get_priority(path: str) -> tuple[bool, bool, bool]:
        # Before transformers 5.2, only its place near the end protects the best checkpoint.
        is_best = path == os.path.normpath(trainer.state.best_model_checkpoint or "")
        return is_among(path, [trainer.state.global_step]), is_best, not is_among(path, plan.expendable)

    counted = [path for path in sort(*args, **kwargs) if not is_among(path, plan.spared)]
    return sorted(counted, key=get_priority)
