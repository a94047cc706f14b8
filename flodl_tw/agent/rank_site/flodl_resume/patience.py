"""Continues early stopping's count of evaluations without an improvement, which Trainer saves but does not load.

``restore_callback_states_from_checkpoint`` would also replace and reorder the program's callbacks, and fails on a
subclass that has other arguments.
"""

from __future__ import annotations

from typing import Any

from .checkpoints import has_stopped_early

COUNTER = "early_stopping_patience_counter"


class Patience:
    """The EarlyStoppingCallbacks in the TrainerState ``saved``, without the last ``extra_evaluations`` that they saw.

    Only ``restore`` looks at the program's callbacks, because some ranks may lack them.
    """

    def __init__(self, saved: Any, extra_evaluations: int) -> None:
        self._states: dict[str, list[dict[str, Any]]] = {}
        for name, states in saved.stateful_callbacks.items():
            # If a class has several callbacks, each save appends their states to a list.
            for state in states if isinstance(states, list) else [states]:
                values = {**state.get("args", {}), **state.get("attributes", {})}
                if isinstance(values.get(COUNTER), int):
                    values[COUNTER] = max(values[COUNTER] - extra_evaluations, 0)
                    self._states.setdefault(name, []).append(values)

        control = saved.stateful_callbacks.get("TrainerControl", {})
        self._was_stopping = bool(control.get("args", {}).get("should_training_stop"))

    @property
    def has_ended_training(self) -> bool:
        # A subclass may overrule the count, for example during a warm-up.
        return self._was_stopping and any(has_stopped_early(states[-1]) for states in self._states.values())

    def restore(self, trainer: Any) -> None:
        for name, states in self._states.items():
            callbacks = [each for each in trainer.callback_handler.callbacks if type(each).__name__ == name]
            for callback, state in zip(reversed(callbacks), reversed(states)):  # noqa: B905  For Python 3.8.
                setattr(callback, COUNTER, state[COUNTER])

        if self._states and trainer.args.eval_on_start:
            # That evaluation cannot improve on the best one, and may have used up the patience.
            trainer.control.should_training_stop = False
