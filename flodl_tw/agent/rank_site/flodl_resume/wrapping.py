"""Wraps the methods of one object, such as Trainer's callback handler, during a training.

Code that must run before the program's callbacks cannot be a callback itself. Inserting one would move those that a
program finds by their index.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from operator import getitem
from typing import Any


class _Replacement:
    def __init__(self, wrapper: Callable[..., Any], original: Callable[..., Any]) -> None:
        self._wrapper = wrapper
        # inspect.signature follows this name.
        self.__wrapped__ = original

    def __call__(self, /, *args: Any, **kwargs: Any) -> Any:
        return self._wrapper(self.__wrapped__, *args, **kwargs)

    def __reduce__(self) -> tuple[Any, ...]:
        """Give a copy the original method. A DataLoader's worker may get the Trainer, and cannot import this module."""
        return getitem, ([self.__wrapped__], 0)


class Patches(ExitStack):
    """The wrappers that last until this context ends. A later one starts before an earlier one, and ends after it."""

    def wrap(self, owner: Any, name: str, wrapper: Callable[..., Any]) -> None:
        """Replace a method, if it exists, with ``wrapper``, which receives the original as its first argument."""
        if hasattr(owner, name):
            replacement = _Replacement(wrapper, getattr(owner, name))
            is_inherited = name not in vars(owner)
            setattr(owner, name, replacement)
            self.callback(_unwrap, owner, name, replacement, is_inherited)

    def wrap_once(self, owner: Any, name: str, wrapper: Callable[..., Any]) -> None:
        """Wrap the first call. auto_find_batch_size restarts Trainer's loop, but does not load the weights again."""
        unused = [wrapper]

        def call(method: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
            return unused.pop()(method, *args, **kwargs) if unused else method(*args, **kwargs)

        self.wrap(owner, name, call)

    def before(self, owner: Any, name: str, action: Callable[[], None]) -> None:
        self.wrap(owner, name, partial(_call_before, action))

    def after(self, owner: Any, name: str, action: Callable[[Any], None]) -> None:
        """Pass each result of a method to ``action``."""
        self.wrap(owner, name, partial(_call_after, action))

    def before_begin(self, trainer: Any, action: Callable[[], object]) -> None:
        self.wrap_once(trainer.callback_handler, "on_train_begin", partial(_call_before, action))

    def after_begin(self, trainer: Any, action: Callable[[], object]) -> None:
        self.wrap_once(trainer.callback_handler, "on_train_begin", partial(_call_after, lambda control: action()))


def _unwrap(owner: Any, name: str, replacement: _Replacement, is_inherited: bool) -> None:
    if getattr(owner, name) is not replacement:
        # The program has replaced the method meanwhile.
        return
    if is_inherited:
        # Assigning the bound method would create a reference cycle, which keeps the model in memory.
        delattr(owner, name)
    else:
        setattr(owner, name, replacement.__wrapped__)


def _call_before(action: Callable[[], object], method: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    action()
    return method(*args, **kwargs)


def _call_after(action: Callable[[Any], object], method: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    result = method(*args, **kwargs)
    action(result)
    return result
