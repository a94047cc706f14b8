"""Continues early stopping's count of evaluations without an improvement, which Trainer saves but does not load.

``restore_callback_states_from_checkpoint`` would also replace and reorder the program's callbacks, and fails on a
subclass that has other arguments.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from .checkpoints import has_stopped_early

COUNTER = "early_stopping_patience_counter"


def list_counts(callbacks: list[Any], saved: Any) -> Iterator[tuple[Any, int]]:
    """Yield each EarlyStoppingCallback with its count in the TrainerState ``saved``."""
    for name, states in saved.stateful_callbacks.items():
        namesakes = [each for each in callbacks if type(each).__name__ == name and hasattr(each, COUNTER)]
        # If a class has several callbacks, each save appends their states to a list.
        latest = states[-len(namesakes) :] if isinstance(states, list) else [states]
        for callback, state in zip(namesakes, latest):  # noqa: B905  This must run on Python 3.8.
            count = state.get("attributes", {}).get(COUNTER)
            if isinstance(count, int):
                yield callback, count


def is_exhausted(callback: Any, count: int) -> bool:
    return has_stopped_early({**vars(callback), COUNTER: count})


def restore_counts(counts: list[tuple[Any, int]], control: Any) -> None:
    for callback, count in counts:
        if has_stopped_early(vars(callback)):
            # eval_on_start has counted an evaluation that an undisturbed run does not make.
            control.should_training_stop = False
        setattr(callback, COUNTER, count)
