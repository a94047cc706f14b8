"""Continues early stopping's count of evaluations without an improvement, which Trainer saves but does not load.

``restore_callback_states_from_checkpoint`` would also replace and reorder the program's callbacks, and fails on a
subclass that has other arguments.
"""

from __future__ import annotations

from typing import Any

from ..checkpoints import has_stopped_early, list_callback_states
from ..console import interject
from ..positions import is_extended, was_stopping
from ..stamps import Stamp
from .evaluations import count_extra

COUNTER = "early_stopping_patience_counter"


class Patience:
    """The EarlyStoppingCallbacks in the TrainerState ``saved``.

    Only ``restore`` looks at the program's callbacks, because some ranks may lack them.
    """

    def __init__(self, args: Any, saved: Any, stamp: Stamp | None) -> None:
        # A user who asks for a longer training wants new patience.
        states = [] if is_extended(args, saved) else list(list_callback_states(saved.stateful_callbacks))
        is_stopping = was_stopping(saved)
        # A time limit sets that flag too, and a subclass may overrule the count, for example during a warm-up.
        is_stopped_by_evaluation = is_stopping and (stamp is None or stamp.is_stopped_by_evaluation)
        extra = count_extra(args, saved, stamp) if is_stopping and not is_stopped_by_evaluation else 0

        self._states: dict[str, list[dict[str, Any]]] = {}
        for name, values in states:
            if isinstance(values.get(COUNTER), int):
                self._states.setdefault(name, []).append({**values, COUNTER: max(values[COUNTER] - extra, 0)})

        is_exhausted = any(has_stopped_early(each[-1]) for each in self._states.values())
        self.has_ended_training = is_stopped_by_evaluation and is_exhausted

    def restore(self, trainer: Any, *, is_quiet: bool = False) -> None:
        for name, states in self._states.items():
            callbacks = [each for each in trainer.callback_handler.callbacks if type(each).__name__ == name]
            for callback, state in zip(reversed(callbacks), reversed(states)):  # noqa: B905  For Python 3.8.
                count = state[COUNTER]
                if getattr(callback, COUNTER, None) != count and not is_quiet:
                    interject(trainer.args, f"restored {name}'s count of evaluations without improvement to {count}")
                setattr(callback, COUNTER, count)

        if self._states and trainer.args.eval_on_start:
            # That evaluation cannot improve on the best one, and may have used up the patience.
            trainer.control.should_training_stop = False
