"""Keeps Trainer from deleting the checkpoint that it has just written, in favor of a torn one with a higher step.

Trainer keeps the highest steps instead of the newest checkpoints up to transformers 4.51. Later versions do so where
directories have equal times, as on a mounted bucket.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from .checkpoints import list_steps


class SaveLimit:
    """The ``save_total_limit`` of ``args``. ``complete`` has the steps of the complete checkpoints before training."""

    def __init__(self, args: Any, directory: str, complete: Iterable[int]) -> None:
        self._args = args
        self._directory = directory
        self._complete = set(complete)
        self._original: int | None = None
        """The program's value, while it is raised."""

    def raise_for(self, step: int, *, is_stopping: bool) -> None:
        """Raise the limit for the save at this step, if that is needed."""
        self.restore()
        limit = self._args.save_total_limit
        later = {each for each in list_steps(self._directory) if each > step}
        if limit is None or limit <= 0 or not later:
            return
        # Whatever the limit, Trainer means to keep the latest checkpoint and the best one.
        minimum = 1 if self._args.metric_for_best_model is None else 2
        incomplete = later - self._complete
        raised = max(limit, minimum) + len(incomplete) if incomplete else limit
        if is_stopping:
            # This save is reported to the user, so it must also outlast the checkpoints that a rewind has abandoned.
            raised = max(raised, minimum + len(later))
        self._original = limit
        self._args.save_total_limit = raised

    def restore(self) -> None:
        if self._original is not None:
            self._args.save_total_limit = self._original
            self._original = None
