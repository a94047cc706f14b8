"""The program's call of ``Trainer.train``."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, NamedTuple

from .job import Job


class Call(NamedTuple):
    job: Job
    trainer: Any
    train: Callable[[Any], Any]
    """Calls the original method with this ``resume_from_checkpoint``, and the program's other arguments."""
    named: Any
    """The program's own ``resume_from_checkpoint``."""
    ignored_keys: Any = None
    """Its ``ignore_keys_for_eval``."""
    is_search: bool = False
    """Whether this is a trial of a hyperparameter search."""
